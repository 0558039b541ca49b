//! The code of the guide's page about audit trails.

#[path = "../../../../examples/axum-service/src/audited/trail.rs"]
mod trail;

use axum::{Extension, Router, extract::Path, middleware, routing};
use outbox_runtime::{
    aggregate::with_tenant,
    prelude::*,
    testing::{TestService, explore},
};
use outbox_test_support::{TestDb, test_service::service};
use sea_orm::{ColumnTrait as _, DatabaseConnection, EntityTrait as _, QueryFilter as _, QueryOrder as _, Set};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use self::trail::{User, entry, forget, identify, record};
use super::fixture::{Member, Tag, create_tables, member, named, new_page, renamed, updated};

async fn start(db: &TestDb) -> TestService {
    create_tables(db).await;
    db.create_table(entry::Entity).await;
    TestService::new(service(db).consumer("audit", |consumer| consumer.on(record).on(forget))).await.unwrap()
}

// ANCHOR: search
async fn search(db: &DatabaseConnection, user: &str, action: &str) -> Result<Vec<entry::Model>, sea_orm::DbErr> {
    entry::Entity::find()
        .filter(entry::Column::Actor.eq(user))
        .filter(entry::Column::Action.eq(action))
        .filter(entry::Column::OccurredAt.gte(outbox_runtime::now() - chrono::TimeDelta::days(30)))
        .order_by_desc(entry::Column::Id)
        .all(db)
        .await
}
// ANCHOR_END: search

async fn entries(db: &TestDb) -> Vec<(String, Option<String>, Value)> {
    let all = entry::Entity::find().order_by_asc(entry::Column::Subject).order_by_asc(entry::Column::Id);
    all.all(&db.conn).await.unwrap().into_iter().map(|entry| (entry.action, entry.actor, entry.details)).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn one_handler_records_who_changed_each_aggregate(db: TestDb) {
    let app = start(&db).await;
    let id = Tag::insert(&db.conn, named("todo")).await.unwrap().id;
    let pool = db.conn.clone();
    let rename =
        async move |Path(id): Path<i64>, name: String| Tag::update(&pool, renamed(id, &name)).await.unwrap().name;
    let router = Router::new().route("/tags/{id}", routing::put(rename)).layer(middleware::from_fn(identify));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/tags/{id}", listener.local_addr().unwrap());
    let server = tokio::spawn(axum::serve(listener, router.layer(Extension(User { id: "ada".into() }))).into_future());
    reqwest::Client::new().put(url).body("urgent").send().await.unwrap().error_for_status().unwrap();
    server.abort();
    new_page(id, "home").save(&db.conn).await.unwrap();
    app.settle().await.unwrap();

    let found = search(&db.conn, "ada", "tag.updated").await.unwrap();
    let [found] = &found[..] else { panic!("{found:?}") };
    assert_eq!((&found.subject, &found.details), (&format!("tag/{id}"), &updated("name", "todo", "urgent")));
    assert_eq!(search(&db.conn, "grace", "tag.updated").await.unwrap(), []);

    let request = transact(&db.conn, async |tx| {
        Tag::delete_by_id(tx, id).await?;
        Tag::erase(tx, id).await
    });
    request.await.unwrap();
    app.settle().await.unwrap();
    let expected = [
        ("page.created".to_owned(), None, json!({"title": {"new": "home"}})),
        ("tag.created".to_owned(), None, json!({})),
        ("tag.updated".to_owned(), Some("ada".to_owned()), json!({})),
        ("tag.deleted".to_owned(), None, json!({})),
    ];
    assert_eq!(entries(&db).await, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_keeps_the_entries_of_another_tenant(db: TestDb) {
    let app = start(&db).await;
    let row = |email: &str| member::ActiveModel { id: Set(1), email: Set(email.to_owned()) };
    with_tenant("acme", Member::insert(&db.conn, row("a"))).await.unwrap();
    with_tenant("zeta", Member::update(&db.conn, row("b"))).await.unwrap();
    app.settle().await.unwrap();
    with_tenant("acme", transact(&db.conn, async |tx| Member::erase(tx, 1).await)).await.unwrap();
    app.settle().await.unwrap();
    let details: Vec<_> = entries(&db).await.into_iter().map(|(.., details)| details).collect();
    assert_eq!(details, [json!({}), updated("email", "a", "b")]);
}

#[tokio::test]
async fn every_explored_schedule_records_each_change_once() {
    let run = async || {
        let db = TestDb::new(outbox_test_support::Kind::Sqlite).await;
        let app = start(&db).await;
        let id = Tag::insert(&db.conn, named("todo")).await?.id;
        Tag::update(&db.conn, renamed(id, "urgent")).await?;
        app.settle().await?;
        assert_eq!(db.rows("audit_entries").await, 2);
        Ok(db)
    };
    explore(run).seeds(4).await.unwrap();
}
