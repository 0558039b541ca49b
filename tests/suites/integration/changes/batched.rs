//! The change events of writes that share a statement or a transaction.

use futures_util::future::join_all;
use outbox_runtime::{group_writes, prelude::*};
use outbox_test_support::{TestDb, wait::within};
use sea_orm::{DatabaseConnection, EntityTrait as _, Set};
use serde_json::{Value, json};

use super::fixture::{Page, create_tables, new_page, page, trail, updated};

/// The keys have the same length, so the log lists them in this order.
const KEYS: std::ops::Range<i64> = 100..200;

#[databases(sqlite, postgres, mariadb)]
async fn batches_record_the_stored_old_value_of_each_row(db: TestDb) {
    create_tables(&db).await;
    let (pool, statements) = db.connect_recording().await;
    let mut pages: Vec<_> = KEYS.map(|id| new_page(id, &format!("a{id}"))).collect();
    save_all(&mut pages, &pool).await.unwrap();
    // The version does not reveal this change.
    db.run("UPDATE pages SET title = 'sql' WHERE id = 150").await;
    pages.iter_mut().for_each(|page| page.title = format!("b{}", page.id));
    save_all(&mut pages, &pool).await.unwrap();
    let method = |page: &mut Page| page.title = page.title.replace("b12", "c12").replace("b17", "c17");
    assert_eq!(Page::modify_each(&pool, page::Entity::find(), method).await.unwrap().rejected, 0);

    let mut expected = Vec::new();
    for id in KEYS {
        let [first, second, third] = ["a", "b", "c"].map(|letter| format!("{letter}{id}"));
        expected.push(json!({"title": {"new": first}}));
        expected.push(updated("title", if id == 150 { "sql" } else { &first }, &second));
        expected.extend(matches!(id / 10, 12 | 17).then(|| updated("title", &second, &third)));
    }
    assert_eq!(trail(&db).await, expected);
    // MySQL reads the children of one stored root at a time, because a list of parents could make it scan the table.
    let count = statements.try_iter().filter(|sent| !sent.sql.ends_with("LOCK IN SHARE MODE")).count();
    assert!(count < 100, "{count}");
}

/// Repeats `burst`, which returns its number of calls, until they share a transaction. A group can time out on a
/// loaded host.
async fn repeat_until_shared(db: &TestDb, burst: impl AsyncFn(&DatabaseConnection) -> usize) {
    let (pool, statements) = db.connect_recording().await;
    group_writes(&pool).await;
    within(Box::pin(async {
        loop {
            let calls = burst(&pool).await;
            let appends = statements.try_iter().filter(|sent| sent.sql.contains("INTO outbox_events")).count();
            if (1..calls).contains(&appends) {
                break;
            }
        }
    }))
    .await;
}

/// Leaves pages with the title `sql`, which their roots do not have, and an empty outbox.
async fn reset(db: &TestDb) -> Vec<Page> {
    db.run("DELETE FROM pages").await;
    let mut pages: Vec<_> = KEYS.map(|id| new_page(id, "")).collect();
    save_all(&mut pages, &db.conn).await.unwrap();
    db.run("UPDATE pages SET title = 'sql'").await;
    for table in ["outbox_pending", "outbox_events", "outbox_sequences"] {
        db.run(&format!("DELETE FROM {table}")).await;
    }
    pages
}

fn titled(id: i64, title: &str) -> page::ActiveModel {
    page::ActiveModel { id: Set(id), title: Set(title.to_owned()), ..Default::default() }
}

#[databases(sqlite, postgres)]
async fn grouped_save_modify_update_and_insert_record_their_own_change(db: TestDb) {
    create_tables(&db).await;
    for operation in ["save", "modify", "update", "insert"] {
        let write = async |pool: &DatabaseConnection, mut page: Page| {
            let (id, title) = (page.id, page.id.to_string());
            page.title.clone_from(&title);
            let stored = match operation {
                "save" => page.save(pool).await.unwrap().title.clone(),
                "modify" => Page::modify(pool, id, |page| page.title = id.to_string()).await.unwrap().title.clone(),
                "update" => Page::update(pool, titled(id, &title)).await.unwrap().title,
                _ => {
                    let row = page::ActiveModel { version: Set(1), ..titled(id + 100, &title) };
                    Page::insert(pool, row).await.unwrap().title
                }
            };
            assert_eq!(stored, title);
            if operation == "insert" { json!({"title": {"new": title}}) } else { updated("title", "sql", &title) }
        };
        repeat_until_shared(&db, async |pool| {
            let expected: Vec<Value> = join_all(reset(&db).await.into_iter().map(|page| write(pool, page))).await;
            assert_eq!(trail(&db).await, expected, "{operation}");
            expected.len()
        })
        .await;
    }
}

#[databases(sqlite, postgres)]
async fn grouped_changes_of_one_row_form_a_chain(db: TestDb) {
    create_tables(&db).await;
    let write = async |pool: &DatabaseConnection, number: i64| {
        let version = if number % 2 == 0 {
            Page::update(pool, titled(KEYS.start, &number.to_string())).await.unwrap().version
        } else {
            Page::modify(pool, KEYS.start, |page| page.title = number.to_string()).await.unwrap().version
        };
        (version, number.to_string())
    };
    repeat_until_shared(&db, async |pool| {
        reset(&db).await;
        let mut writes = join_all((0..32).map(|number| write(pool, number))).await;
        writes.push((1, "sql".to_owned()));
        writes.sort_unstable();
        assert!(writes.iter().map(|write| write.0).eq(1..=33), "{writes:?}");
        let expected: Vec<_> = writes.windows(2).map(|pair| updated("title", &pair[0].1, &pair[1].1)).collect();
        assert_eq!(trail(&db).await, expected);
        expected.len()
    })
    .await;
}
