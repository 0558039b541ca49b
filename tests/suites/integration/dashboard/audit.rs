//! The audit page, which folds adjacent skips into one row.

use outbox_test_support::{Kind, TestDb};

use super::{Page, Site};

const DECLINED: [&str; 4] = ["billing", "skip", "ada", "declined"];

/// Appends `count` entries to the audit log.
async fn record(db: &TestDb, count: u32, [consumer, kind, actor, reason]: [&str; 4]) {
    let existing = db.rows("outbox_consumer_repairs").await;
    let id = format!("printf('00000000-0000-7000-8000-%012x', {existing} + i)");
    let sql = format!(
        "INSERT INTO outbox_consumer_repairs (repair_id, event_id, consumer_name, kind, actor, reason, original)
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
         SELECT {id}, {id}, '{consumer}', '{kind}', '{actor}', '{reason}', 'null' FROM n"
    );
    db.run(&sql).await;
}

fn link(page: &Page, text: &str) -> Option<String> {
    let (before, _) = page.body.split_once(&format!("\">{text}</a>"))?;
    Some(before.rsplit_once("href=\"")?.1.replace("&amp;", "&"))
}

/// Returns the events that have their own row, from the page at `path` to the last page.
async fn listed_events(site: &Site, path: &str) -> Vec<String> {
    let mut next = Some(path.to_owned());
    let mut ids = Vec::new();
    while let Some(path) = next {
        let page = site.get("reader", &path).await;
        ids.extend(page.body.split("event?id=").skip(1).map(|rest| rest[..36].to_owned()));
        next = link(&page, "Next page");
    }
    assert!(ids.is_sorted_by(|newer, older| newer > older), "{ids:?}");
    ids
}

#[tokio::test]
async fn bulk_skip_takes_one_row_and_paging_loses_no_entry() {
    let db = TestDb::new(Kind::Sqlite).await;
    record(&db, 60, ["billing", "retry", "ada", "older repair"]).await;
    record(&db, 504, DECLINED).await;
    let site = Site::start(&db.conn).await;
    let page = site.get("reader", "audit").await;
    page.assert(200, "older repair");
    assert_eq!(listed_events(&site, "audit").await.len(), 60);
    assert_eq!(listed_events(&site, &link(&page, "Skipped 504 events").unwrap()).await.len(), 564);
}

#[tokio::test]
async fn entries_that_differ_in_any_field_are_not_folded() {
    let db = TestDb::new(Kind::Sqlite).await;
    for field in 0..4 {
        let mut other = DECLINED;
        other[field] = "other";
        record(&db, 1, DECLINED).await;
        record(&db, 1, other).await;
    }
    assert_eq!(listed_events(&Site::start(&db.conn).await, "audit").await.len(), 8);
}

#[tokio::test]
async fn very_large_skip_continues_on_the_next_page() {
    let db = TestDb::new(Kind::Sqlite).await;
    record(&db, 20_007, DECLINED).await;
    let site = Site::start(&db.conn).await;
    let page = site.get("reader", "audit").await;
    page.assert(200, "Skipped at least 20,000 events");
    site.get("reader", &link(&page, "Next page").unwrap()).await.assert(200, "Skipped 7 events");
}
