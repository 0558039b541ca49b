//! The writes that `settle` reports.

use outbox_runtime::{prelude::*, testing::TestService};
use outbox_test_support::{TestDb, test_service::service};
use sea_orm::{ActiveModelTrait as _, Set};

use super::fixture::{Page, Promoted, Tag, create_tables, named, new_page, note, renamed, tag};

async fn start(db: &TestDb) -> TestService {
    create_tables(db).await;
    db.run("INSERT INTO tags (id, name) VALUES (70, 'fixture')").await;
    TestService::new(service(db)).await.unwrap()
}

/// Asserts that `settle` reports exactly these lines, and only once.
async fn assert_reported(app: &TestService, expected: &[&str]) {
    let error = app.settle().await.unwrap_err().to_string();
    let lines: Vec<_> = error.lines().skip(1).map(str::trim).collect();
    assert!(
        lines.len() == expected.len() && lines.iter().zip(expected).all(|(line, part)| line.contains(part)),
        "{error}"
    );
    app.settle().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn forgotten_insert_update_and_delete_fail_the_test(db: TestDb) {
    let app = start(&db).await;
    app.settle().await.unwrap();
    renamed(71, "forgotten").insert(&db.conn).await.unwrap();
    assert_reported(&app, &["`tag` 71 was created in table `tags`"]).await;
    tag::ActiveModel { api_key: Set(Some("key".into())), ..renamed(70, "other") }.update(&db.conn).await.unwrap();
    assert_reported(&app, &["`tag` 70 was updated in table `tags`, which changed `name`, `api_key`"]).await;
    db.run("DELETE FROM tags").await;
    assert_reported(&app, &["`tag` 70 was deleted", "`tag` 71 was deleted"]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tracked_erased_and_rolled_back_writes_pass(db: TestDb) {
    let app = start(&db).await;
    let id = Tag::insert(&db.conn, named("todo")).await.unwrap().id;
    Tag::modify(&db.conn, id, |tag| tag.api_key = Some("key".into())).await.unwrap();
    Tag::update(&db.conn, tag::ActiveModel { colour: Set("hidden".into()), ..renamed(id, "URGENT") }).await.unwrap();
    let failing = transact(&db.conn, async |tx| -> anyhow::Result<()> {
        Tag::update(tx, renamed(id, "rolled back")).await?;
        anyhow::bail!("rolled back")
    });
    failing.await.unwrap_err();
    transact(&db.conn, async |tx| Tag::erase(tx, id).await).await.unwrap();
    Tag::delete_by_id(&db.conn, 70).await.unwrap();
    db.run("UPDATE tags SET password_hash = 'unlisted'").await;
    assert_eq!(app.settle().await.unwrap().events::<Changed>().len(), 4);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn later_tracked_write_or_domain_event_does_not_hide_a_forgotten_one(db: TestDb) {
    let app = start(&db).await;
    renamed(70, "forgotten").update(&db.conn).await.unwrap();
    Tag::update(&db.conn, renamed(70, "tracked")).await.unwrap();
    assert_reported(&app, &["`tag` 70 was updated"]).await;

    let with_event = transact(&db.conn, async |tx| {
        renamed(70, "announced").update(tx).await?;
        anyhow::Ok(Tag::append(tx, 70, Promoted {}).await?)
    });
    with_event.await.unwrap();
    assert_reported(&app, &["`tag` 70 was updated"]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn write_on_another_runtime_passes(db: TestDb) {
    let app = start(&db).await;
    let url = db.url.clone();
    let write = async move {
        let pool = sea_orm::Database::connect(url).await.unwrap();
        Tag::update(&pool, renamed(70, "elsewhere")).await.unwrap();
        pool.close().await.unwrap();
    };
    tokio::task::spawn_blocking(|| outbox_test_support::block_on(Box::pin(write))).await.unwrap();
    assert_eq!(app.settle().await.unwrap().events::<Changed>().len(), 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn arrange_permits_only_its_own_sql(db: TestDb) {
    let app = start(&db).await;
    app.arrange(db.run("UPDATE tags SET name = 'arranged'")).await.unwrap();
    Tag::update(&db.conn, renamed(70, "tracked")).await.unwrap();
    app.settle().await.unwrap();

    db.run("UPDATE tags SET name = 'earlier'").await;
    let error = app.arrange(db.run("DELETE FROM tags")).await.unwrap_err();
    assert!(error.to_string().contains("`tag` 70 was updated"), "{error}");
    app.arrange(db.run("UPDATE tags SET name = 'arranged'")).await.unwrap();
    db.run("UPDATE tags SET name = 'later'").await;
    assert_reported(&app, &["`tag` 70 was updated"]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn change_event_excuses_only_the_listed_columns(db: TestDb) {
    let app = start(&db).await;
    let both = |tag: &mut Tag| (tag.name, tag.password_hash) = ("first".into(), Some("1".into()));
    Tag::modify(&db.conn, 70, both).await.unwrap();
    assert_reported(&app, &["`tag` 70 changed `password_hash` without an event"]).await;

    let row = |hash: &str| tag::ActiveModel { password_hash: Set(Some(hash.to_owned())), ..renamed(70, hash) };
    Tag::update(&db.conn, row("2")).await.unwrap();
    assert_reported(&app, &["`tag` 70 changed `password_hash` without an event"]).await;
    let with_event = transact(&db.conn, async |tx| {
        Tag::update(tx, row("3")).await?;
        Tag::append(tx, 70, Promoted {}).await
    });
    with_event.await.unwrap();
    new_page(1, "a").save(&db.conn).await.unwrap();
    app.settle().await.unwrap();

    let add_note = |page: &mut Page| {
        page.title = "b".into();
        page.notes.push(note::Model { id: 1, page_id: 1 });
    };
    Page::modify(&db.conn, 1, add_note).await.unwrap();
    assert_reported(&app, &["`page` 1 changed `notes` without an event"]).await;
}
