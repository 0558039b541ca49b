//! The history of failed attempts, in the dashboard and on the command line.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, HandlerError, Tx, admin,
    consumer::{ConsumerBuilder, safe},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    consumer::{Broker, event_of, fast_retries, until},
};
use serde_json::json;

use super::{Billing, CardCharged, SECRET, Site, charge};

const SAFE: &str = "gateway returned HTTP 503";

/// Returns a consumer whose first calls fail with an error that quotes the card number.
fn flaky(db: &TestDb, failures: u32) -> ConsumerBuilder {
    let calls = Arc::new(AtomicU32::new(0));
    Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(10)).on(
        async move |event: CardCharged, _: Delivery, _: &Tx| {
            let has_recovered = calls.fetch_add(1, Ordering::Relaxed) >= failures;
            anyhow::ensure!(has_recovered, HandlerError::msg(event.number).context(safe(SAFE)));
            Ok(())
        },
    )
}

#[databases(sqlite, postgres, mariadb)]
async fn errors_survive_a_successful_retry_until_they_are_erased(db: TestDb) {
    let consumer = flaky(&db, 6);
    let event = charge("a", 1, 5);
    let (mut broker, source) = Broker::new();
    let consumer = consumer.start(source).await.unwrap();
    let mut status = consumer.status();
    broker.settle(&event).await;
    until(&mut status, |status| status.applied == 1).await;
    let attempts = admin::unstable::attempts(&db.conn, "billing", event.context.event_id).await.unwrap();
    assert_eq!(attempts.iter().map(|attempt| attempt.number).collect::<Vec<_>>(), [2, 3, 4, 5, 6]);
    assert_eq!(attempts[0].instance_id, admin::consumer_health(&db.conn).await.unwrap()[0].instances[0].id);
    assert!(attempts[0].label.is_some());
    assert_eq!(attempts[0].label, admin::consumer_health(&db.conn).await.unwrap()[0].instances[0].label);

    let site = Site::start(&db.conn).await;
    let id = event.context.event_id.to_string();
    let path = format!("event?id={id}");
    let args = ["consumers", "attempts", "billing", id.as_str(), "--reveal"];
    for text in [site.get("admin", &path).await.body, outbox_ok(&db, &args[..4]).await.stdout] {
        assert!(text.contains(SAFE) && !text.contains(SECRET), "{text}");
    }
    site.get("admin", &format!("{path}&reveal=true")).await.assert(200, SECRET);
    let shown = outbox_ok(&db, &args).await;
    assert!(shown.stdout.contains(SECRET) && shown.stderr.contains("revealing"), "{shown:?}");

    let mut marker = event_of("outbox.erased", 1, "a", 2);
    marker.payload = json!({});
    broker.settle(&marker).await;
    db.until("SELECT count(*) FROM outbox_consumer_attempts WHERE error = '[erased]'", 5).await;
    for (table, rows) in
        [("outbox_consumer_effects", 0), ("outbox_consumer_repairs", 0), ("outbox_consumer_erasures", 1)]
    {
        assert_eq!(db.rows(table).await, rows, "{table}");
    }
    db.run("DELETE FROM outbox_consumer_instances").await;
    let erased = admin::unstable::attempts(&db.conn, "billing", event.context.event_id).await.unwrap();
    assert_eq!(erased[0].label, attempts[0].label);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_is_redacted_and_labels_are_escaped(db: TestDb) {
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    db.until("SELECT count(*) FROM outbox_consumer_instances", 1).await;
    for table in ["outbox_consumer_instances", "outbox_consumer_attempts"] {
        db.run(&format!("UPDATE {table} SET instance_label = '<web> 1.4\u{1b}'")).await;
    }
    let site = Site::start(&db.conn).await;
    let parked = format!("parked-event?consumer=billing&id={id}");
    for path in [parked.as_str(), "consumer?name=billing"] {
        site.get("reader", path).await.assert(200, "&lt;web&gt; 1.4");
    }
    let show = ["parked", "show", id.as_str(), "--consumer", "billing", "--json", "--reveal"];
    for args in [&show[..5], &show[..6], &["consumers", "list"][..], &["consumers", "list", "--json"][..]] {
        let text = outbox_ok(&db, args).await.stdout;
        assert!(text.contains("<web> 1.4") && !text.contains('\u{1b}') && !text.contains(SECRET), "{text}");
    }
    let revealed = outbox_ok(&db, &show).await.json();
    assert!(revealed["history"][0]["error"].as_str().unwrap().contains(SECRET), "{revealed}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn attempts_expire_after_seven_days(db: TestDb) {
    let mut billing = Billing::start(&db);
    let mut ids = Vec::new();
    for (card, days) in [("a", 2), ("b", 6)] {
        ids.push(billing.poison(card).await);
        advance_clock(&db.conn, Duration::from_hours(24 * days)).await.unwrap();
    }
    // An instance looks for expired attempts once a minute.
    let deletion = async {
        while db.rows("outbox_consumer_attempts").await == 2 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(2), deletion).await.unwrap();
    let site = Site::start(&db.conn).await;
    for (id, is_kept) in ids.iter().zip([false, true]) {
        let page = site.get("reader", &format!("parked-event?consumer=billing&id={id}")).await;
        assert_eq!((page.status, page.body.contains("Failed attempts")), (200, is_kept), "{page:?}");
        assert_eq!(page.body.contains("expire after seven days"), !is_kept, "{page:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn attempts_are_deleted_with_their_inbox_row(db: TestDb) {
    let (mut broker, source) = Broker::new();
    let consumer = flaky(&db, 1).start(source).await.unwrap();
    broker.settle(&charge("a", 1, 5)).await;
    until(&mut consumer.status(), |status| status.applied == 1).await;
    consumer.stop().await.unwrap();
    assert_eq!(db.rows("outbox_consumer_attempts").await, 1);

    advance_clock(&db.conn, Duration::from_hours(3)).await.unwrap();
    let (_broker, source) = Broker::new();
    let consumer = flaky(&db, 0).inbox_retention(Duration::from_hours(2)).start(source).await.unwrap();
    until(&mut consumer.status(), |status| status.cleaned == 1).await;
    assert_eq!(db.rows("outbox_consumer_attempts").await, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn last_five_attempts_survive_manual_retries(db: TestDb) {
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    let times = async || {
        let attempts = admin::unstable::attempts(&db.conn, "billing", id.parse().unwrap()).await.unwrap();
        attempts.iter().map(|attempt| attempt.at).collect::<Vec<_>>()
    };
    let mut all = times().await;
    for _ in 0..6 {
        outbox_ok(&db, &["parked", "retry", &id, "--consumer=billing", "--actor=ada"]).await;
        db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 1).await;
        let kept = times().await;
        all.push(*kept.last().unwrap());
        assert_eq!(kept, all[all.len().saturating_sub(5)..]);
    }
}
