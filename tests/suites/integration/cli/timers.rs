//! `outbox timers`, and overdue timers in `status` and `doctor`.

use std::process::ExitCode;

use chrono::{TimeDelta, Utc};
use outbox_runtime::admin::unstable::timers;
use outbox_test_support::{
    TestDb,
    cli::{outbox, outbox_ok},
    fixtures::{
        self,
        order::{Order, OrderRaised},
    },
    publisher::Recorder,
    relay::fast_relay,
};

/// Places an order with a timer that is due in `days`. Returns the IDs of the order and the timer.
pub async fn save_timer(db: &TestDb, name: &str, days: i64) -> (String, String) {
    let mut order = Order::place(1);
    order.schedule_timer(name, Utc::now() + TimeDelta::days(days), OrderRaised { by_cents: 1 });
    let order_id = order.save(&db.conn).await.unwrap().id.to_string();
    let timer_id = timers::list(&db.conn, Some(&order_id), None, 1).await.unwrap()[0].timer_id;
    (order_id, timer_id.to_string())
}

async fn listed_ids(db: &TestDb, args: &[&str]) -> Vec<String> {
    let listed = outbox_ok(db, &[&["timers", "list", "--json"], args].concat()).await.json();
    listed.as_array().unwrap().iter().map(|timer| timer["timer_id"].as_str().unwrap().to_owned()).collect()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_listed_by_due_time_and_filtered(db: TestDb) {
    fixtures::create_tables(&db).await;
    assert_eq!(outbox_ok(&db, &["timers", "list"]).await.stdout.trim(), "No matching timers.");
    let (order, later) = save_timer(&db, "renewal", 365).await;
    let (_, earlier) = save_timer(&db, "payment", 1).await;
    assert_eq!(listed_ids(&db, &[]).await, [earlier.as_str(), later.as_str()]);
    assert_eq!(listed_ids(&db, &["--aggregate-id", &order]).await, [later]);
    let text = outbox_ok(&db, &["timers", "list", "--limit", "1"]).await.stdout;
    for expected in [earlier.as_str(), "payment", "order.raised", "There may be more timers"] {
        assert!(text.contains(expected), "{text}");
    }
    assert!(!text.contains("renewal"), "{text}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_cancelled_and_fired_with_audit_entries(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (action, sequences) in [("cancel", vec![1]), ("fire", vec![1, 2])] {
        let (order, id) = save_timer(&db, "renewal", 365).await;
        let command = ["timers", action, &id, "--actor", "ada", "--reason", "asked", "--yes"];
        let before = timers::list(&db.conn, None, None, 10).await.unwrap();
        outbox_ok(&db, &[&command[..], &["--dry-run"]].concat()).await;
        assert_eq!(timers::list(&db.conn, None, None, 10).await.unwrap(), before);
        outbox_ok(&db, &command).await;

        let recorder = Recorder::new();
        let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_timers", 0).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        relay.stop().await.unwrap();
        assert_eq!(recorder.sequences(&order), sequences);
        let repeated = outbox(&db, &command).await;
        assert!(repeated.code != ExitCode::SUCCESS && repeated.stderr.contains("does not exist"), "{repeated:?}");
    }
    let kinds = db.texts("SELECT kind FROM outbox_audit WHERE actor = 'ada' AND reason = 'asked' ORDER BY kind").await;
    assert_eq!(kinds, ["cancel_timer", "fire_timer"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn status_and_doctor_report_only_overdue_timers(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (days, overdue) in [(1, 0), (-1, 1)] {
        save_timer(&db, "payment", days).await;
        assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["overdue_timers"], overdue);
        for (command, text) in [("status", "1 timer is overdue"), ("doctor", "1 overdue timer")] {
            let output = outbox(&db, &[command]).await;
            assert_eq!(output.stdout.contains(text), overdue == 1, "{output:?}");
        }
    }
}
