//! `Tracked`, which writes an `ActiveModel`.

use futures_util::future::try_join_all;
use outbox_runtime::{
    aggregate::{ColumnChange, SaveError, with_tenant},
    prelude::*,
};
use outbox_test_support::{Kind, TestDb};
use sea_orm::{DbErr, IntoActiveModel as _, NotSet, Set, SqlErr};
use serde_json::json;

use super::fixture::{
    Member, Page, Promoted, Tag, changes, create_tables, last, member, named, new_page, note, page, renamed, tag,
    trail, updated,
};

#[databases(sqlite, postgres, mariadb)]
async fn writes_keep_the_meaning_of_not_set_defaults_and_hooks(db: TestDb) {
    create_tables(&db).await;
    let tag = Tag::insert(&db.conn, named("TODO")).await.unwrap();
    assert_eq!((tag.name.as_str(), tag.colour.as_str()), ("todo", "grey"));
    let recoloured = tag::ActiveModel { id: Set(tag.id), colour: Set("red".into()), ..Default::default() };
    assert_eq!(Tag::update(&db.conn, recoloured).await.unwrap().name, "todo");
    // Its `Unchanged` colour is outdated, and must not be written.
    let outdated = tag::ActiveModel { name: Set("URGENT".into()), ..tag.clone().into_active_model() };
    assert_eq!(Tag::update(&db.conn, outdated).await.unwrap().colour, "red");
    assert!(Tag::delete_by_id(&db.conn, tag.id).await.unwrap());

    let expected = [
        json!({"name": {"new": "todo"}, "colour": {"new": "grey"}, "api_key": "masked"}),
        updated("colour", "grey", "red"),
        updated("name", "todo", "urgent"),
        json!({"name": {"old": "urgent"}, "colour": {"old": "red"}, "api_key": "masked"}),
    ];
    assert_eq!((trail(&db).await, db.rows("tags").await), (expected.to_vec(), 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn value_that_a_hook_writes_with_sql_is_recorded(db: TestDb) {
    create_tables(&db).await;
    let id = Tag::insert(&db.conn, named("todo")).await.unwrap().id;
    let row = tag::ActiveModel { id: Set(id), colour: Set("painted".into()), ..Default::default() };
    assert_eq!(Tag::update(&db.conn, row).await.unwrap().colour, "gold");
    assert_eq!(last(&db).await, updated("colour", "grey", "gold"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_and_redundant_writes_store_no_event(db: TestDb) {
    create_tables(&db).await;
    let tag = Tag::insert(&db.conn, named("todo")).await.unwrap();
    assert_eq!(Tag::update(&db.conn, renamed(tag.id, "todo")).await.unwrap(), tag);
    assert_eq!(Tag::update(&db.conn, tag.clone().into_active_model()).await.unwrap(), tag);

    let duplicate = DbErr::from(Tag::insert(&db.conn, named("todo")).await.unwrap_err());
    assert!(matches!(duplicate.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{duplicate:?}");
    let missing = DbErr::from(Tag::update(&db.conn, renamed(99, "other")).await.unwrap_err());
    assert!(matches!(missing, DbErr::RecordNotUpdated), "{missing:?}");
    let without_key = Tag::update(&db.conn, named("other")).await.unwrap_err();
    assert!(matches!(without_key, SaveError::Key { .. }), "{without_key:?}");
    assert!(!Tag::delete_by_id(&db.conn, 99).await.unwrap());
    assert_eq!(db.log().await.len(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn row_is_not_stored_without_its_event(db: TestDb) {
    create_tables(&db).await;
    let invalid = [("outbox-reserved", "x")];
    let result = outbox_runtime::with_headers(invalid, Tag::insert(&db.conn, named("todo"))).await;
    assert!(matches!(result, Err(SaveError::Header { .. })), "{result:?}");
    let ignored = transact(&db.conn, async |tx| {
        outbox_runtime::with_headers(invalid, Tag::insert(tx, named("todo"))).await.unwrap_err();
        anyhow::Ok(())
    });
    ignored.await.unwrap_err();
    assert_eq!((db.rows("tags").await, db.rows("outbox_events").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn each_concurrent_update_continues_from_the_previous_one(db: TestDb) {
    create_tables(&db).await;
    let id = Tag::insert(&db.conn, named("first")).await.unwrap().id;
    let pool = db.connect_with(if db.kind == Kind::Sqlite { 1 } else { 4 }).await;
    try_join_all((0..12).map(|n| Tag::update(&pool, renamed(id, &format!("name {n}"))))).await.unwrap();
    pool.close().await.unwrap();

    let events = changes(&db).await;
    let mut current = "first".to_owned();
    for event in &events[1..] {
        let ColumnChange::Updated { old, new } = event.get::<String>(tag::Column::Name).unwrap() else { panic!() };
        assert_eq!(old, std::mem::replace(&mut current, new));
    }
    assert_eq!((events.len(), db.texts("SELECT name FROM tags").await), (13, vec![current]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn update_checks_the_version_of_the_active_model(db: TestDb) {
    create_tables(&db).await;
    let read = new_page(1, "a").save(&db.conn).await.unwrap().into_inner().into_active_model();
    let retitled = |title: &str| page::ActiveModel { title: Set(title.to_owned()), ..read.clone() };
    assert_eq!(Page::update(&db.conn, retitled("b")).await.unwrap().version, 2);
    let error = Page::update(&db.conn, retitled("lost")).await.unwrap_err();
    assert!(matches!(error, SaveError::Conflict { .. }), "{error:?}");
    let stated = page::ActiveModel { version: Set(2), ..retitled("c") };
    assert_eq!(Page::update(&db.conn, stated).await.unwrap().version, 3);
    let unchecked = page::ActiveModel { version: NotSet, ..retitled("d") };
    assert_eq!(Page::update(&db.conn, unchecked).await.unwrap().version, 4);
    let expected = [updated("title", "a", "b"), updated("title", "b", "c"), updated("title", "c", "d")];
    assert_eq!(trail(&db).await[1..], expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn update_outdates_a_root_of_the_same_transaction(db: TestDb) {
    create_tables(&db).await;
    let id = Tag::insert(&db.conn, named("todo")).await.unwrap().id;
    let result = transact(&db.conn, async |tx| {
        let mut root = Tag::load(tx, id).await?;
        Tag::update(tx, renamed(id, "first")).await?;
        root.name = "second".into();
        root.save(tx).await
    });
    let error = result.await.unwrap_err();
    assert!(matches!(&error, SaveError::Refused(reason) if reason.contains("another root")), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn delete_by_id_deletes_children_and_timers(db: TestDb) {
    create_tables(&db).await;
    let mut page = new_page(1, "a");
    page.notes.push(note::Model { id: 1, page_id: 1 });
    page.schedule_timer("promote", outbox_runtime::now() + chrono::TimeDelta::days(1), Promoted {});
    page.save(&db.conn).await.unwrap();
    assert_eq!((db.rows("notes").await, db.rows("outbox_timers").await), (1, 1));

    assert!(transact(&db.conn, async |tx| Page::delete_by_id(tx, 1).await).await.unwrap());
    assert_eq!((db.rows("pages").await, db.rows("notes").await, db.rows("outbox_timers").await), (0, 0, 0));
    assert_eq!(last(&db).await, json!({"title": {"old": "a"}}));
}

#[databases(sqlite, extended(postgres))]
async fn plain_transaction_commits_or_rolls_back_both(db: TestDb) {
    create_tables(&db).await;
    let tx = db.begin().await;
    Tag::insert(&tx, named("discarded")).await.unwrap();
    tx.rollback().await.unwrap();
    let tx = db.begin().await;
    let id = Tag::insert(&tx, named("todo")).await.unwrap().id;
    Tag::update(&tx, renamed(id, "urgent")).await.unwrap();
    assert!(Tag::delete_by_id(&tx, id).await.unwrap());
    tx.commit().await.unwrap();
    let trail = trail(&db).await;
    assert_eq!((trail.len(), &trail[1]), (3, &updated("name", "todo", "urgent")));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tenant_is_required_and_stored(db: TestDb) {
    create_tables(&db).await;
    let row = member::ActiveModel { id: Set(1), email: Set("ada@example.com".into()) };
    let error = Member::insert(&db.conn, row.clone()).await.unwrap_err();
    assert!(error.to_string().contains("requires a tenant"), "{error}");
    with_tenant("acme", Member::insert(&db.conn, row)).await.unwrap();
    let headers = db.texts("SELECT CAST(headers AS text) FROM outbox_events").await;
    assert!(matches!(&headers[..], [only] if only.contains("acme")), "{headers:?}");
}
