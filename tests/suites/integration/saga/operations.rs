//! Monitoring and repair of sagas.

use std::process::ExitCode;

use checkout::events::*;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Payload as _,
    admin::{self, AdminError, Sampler, repair::Audit, sagas, unstable::Severity},
    saga::Repair,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    saga::{HOUR, Orchestrator, charged, find, placed, saga, sent, wait_for},
};
use serde_json::json;

const AUDIT: Audit<'static> = Audit::new("ada", "ticket 7");

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn commands_list_show_and_repair_sagas(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    shop.fail_refund(2).await;
    shop.send(placed(3)).await;
    for (filter, expected) in [
        ("", &["1", "2", "3"][..]),
        (" --stuck", &["1", "2"]),
        (" --name checkout --phase running", &["3"]),
        (" --limit 1 --after checkout/1", &["2"]),
        (" --name other", &[]),
    ] {
        let listed = outbox_ok(&db, &words(&format!("saga list --json{filter}"))).await.json();
        let keys: Vec<_> = listed.as_array().unwrap().iter().map(|saga| saga["key"].as_str().unwrap()).collect();
        assert_eq!(keys, expected, "{filter}");
    }
    let shown = outbox_ok(&db, &words("saga show checkout 1")).await.stdout;
    assert!(shown.contains("the compensation of step `charge` failed") && !shown.contains("secret"), "{shown}");
    assert!(outbox_ok(&db, &words("saga show checkout 1 --reveal")).await.stdout.contains("secret receipt"));
    let status = outbox_ok(&db, &words("status --json")).await.json();
    assert_eq!(status["sagas"], json!([{ "saga": "checkout", "stuck": 2, "overdue": 0 }]));

    let before = find(&db.conn, 1).await;
    for (command, code, message) in [
        ("retry checkout 9 --yes", 1, "no instance with key `9`"),
        ("retry checkout 3 --yes", 1, "it is not stuck"),
        ("abort checkout 1 --yes", 1, "already compensating"),
        ("resolve checkout 1 --step reserve --yes", 1, "the saga is at step `charge`"),
        ("retry checkout 1 --dry-run", 0, ""),
    ] {
        let output = outbox(&db, &words(&format!("saga {command} --actor ada --reason test"))).await;
        assert!(output.code == ExitCode::from(code) && output.stderr.contains(message), "{command}: {output:?}");
    }
    assert_eq!(find(&db.conn, 1).await, before);

    for command in ["retry checkout 1", "resolve checkout 2 --step charge", "abort checkout 3"] {
        outbox_ok(&db, &words(&format!("saga {command} --actor ada --reason ticket-7 --yes"))).await;
    }
    wait_for(&db.conn, 1, "compensating charge").await;
    wait_for(&db.conn, 2, "compensating reserve").await;
    wait_for(&db.conn, 3, "compensating reserve").await;
    assert_eq!(sent(&db, 1).await[3..], [Refund::TYPE, Refund::TYPE]);
    assert_eq!(sent(&db, 2).await[3..], [Refund::TYPE, ReleaseStock::TYPE]);
    let shown = outbox_ok(&db, &words("saga show checkout 2")).await.stdout;
    assert!(shown.contains("resolve requested by ada: ticket-7") && shown.contains("resolve applied"), "{shown}");
    assert!(admin::unstable::status(&db.conn).await.unwrap().sagas.is_empty());
}

#[databases(sqlite, postgres, mariadb)]
async fn repair_of_a_changed_instance_is_refused_or_discarded(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    shop.stop().await;
    let seen = find(&db.conn, 1).await;
    let blank = sagas::repair(&db.conn, &seen, Repair::Resolve, Audit::new(AUDIT.actor, " ")).await;
    assert_error!(blank, Err(AdminError::Invalid), "actor and reason");
    sagas::repair(&db.conn, &seen, Repair::Resolve, AUDIT).await.unwrap();
    assert_error!(
        sagas::repair(&db.conn, &seen, Repair::Resolve, AUDIT).await,
        Err(AdminError::Changed),
        "cannot repair saga"
    );

    // Let a reply come first. The request must not resolve the next step.
    db.run("UPDATE outbox_consumer_sagas SET deadline = NULL").await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(Refunded { order: 1 }).await;
    let progress = find(&db.conn, 1).await.progress;
    assert_eq!((progress.step(), progress.requested_repair()), ("reserve", None));
    assert!(progress.history().iter().any(|entry| entry.description() == "resolve discarded"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn corrupt_instance_is_listed_and_can_only_be_abandoned(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(placed(2)).await;
    shop.stop().await;
    db.run("UPDATE outbox_consumer_sagas SET record = '{' WHERE saga_key = '1'").await;
    assert_eq!(outbox_ok(&db, &words("saga list --json")).await.json().as_array().unwrap().len(), 2);
    assert!(outbox_ok(&db, &words("saga show checkout 1")).await.stdout.contains("cannot be decoded"));
    let retry = sagas::repair(&db.conn, &find(&db.conn, 1).await, Repair::Retry, AUDIT).await;
    assert_error!(retry, Err(AdminError::Refused), "cannot retry saga");

    outbox_ok(&db, &words("saga abandon checkout 1 --actor ada --reason corrupt --yes")).await;
    wait_for(&db.conn, 1, "abandoned reserve").await;
    assert_eq!(find(&db.conn, 1).await.deadline, None);
    assert_eq!(db.texts("SELECT kind FROM outbox_consumer_repairs WHERE actor = 'ada'").await, ["saga_abandon"]);
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    assert_eq!((db.rows("outbox_consumer_parked").await, sent(&db, 1).await.len()), (0, 1));
}

/// Uses a single-threaded runtime so that the thread-local recorder captures every metric.
#[tokio::test]
async fn stuck_and_overdue_sagas_and_unhandled_events_are_reported() {
    let recorder = DebuggingRecorder::new();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    for order in [1, 2, 3] {
        shop.send(placed(order)).await;
    }
    shop.send(charged(1)).await;
    shop.send(charged(9)).await;
    assert_eq!((shop.status.borrow().unhandled, db.rows("outbox_consumer_parked").await), (3, 0));
    shop.stop().await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    Sampler::new(db.conn.clone()).sample().await.unwrap();

    let mut found = Vec::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let labels: Vec<_> =
            key.key().labels().filter(|label| label.key() != "database").map(metrics::Label::value).collect();
        match value {
            _ if !key.key().name().contains("saga") => {}
            DebugValue::Counter(count) => found.push(format!("{} {count}", labels.join(" "))),
            DebugValue::Gauge(count) => found.push(format!("{} {} {count}", labels.join(" "), key.key().name())),
            DebugValue::Histogram(_) => unreachable!(),
        }
    }
    found.sort();
    let expected =
        ["already_started 1", "late_reply 1", "outbox_overdue_sagas 2", "outbox_stuck_sagas 1", "unknown_key 1"];
    assert_eq!(found, expected.map(|metric| format!("checkout {metric}")));

    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    let problems =
        findings.iter().filter(|finding| finding.subject == "sagas" && finding.severity == Severity::Problem);
    let problems: Vec<_> = problems.map(|finding| &finding.found).collect();
    assert_eq!(problems, ["saga `checkout` has 1 stuck instance", "saga `checkout` has 2 overdue instances"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stuck_reason_is_hidden_unless_it_is_stored_as_an_explanation(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    shop.stop().await;
    let listed = outbox_ok(&db, &words("saga list --json")).await.json();
    assert_eq!(listed[0]["stuck_reason"], "the compensation of step `charge` failed");

    for stored in [
        "Lovelace",
        "cannot process the deadline: the process crashed Lovelace",
        "cannot process the deadline: [safe: [panic] Lovelace",
    ] {
        db.run(&format!("UPDATE outbox_consumer_sagas SET stuck_reason = '{stored}'")).await;
        // A repair rewrites the row. Format 1 hides the reason only if it keeps its start.
        sagas::repair(&db.conn, &find(&db.conn, 1).await, Repair::Retry, AUDIT).await.unwrap();
        assert_eq!(db.texts("SELECT stuck_reason FROM outbox_consumer_sagas").await, [stored]);
        for command in ["saga list --json", "saga show checkout 1"] {
            let text = outbox_ok(&db, &words(command)).await.stdout;
            assert!(text.contains("[redacted: error group ") && !text.contains("Lovelace"), "{text}");
        }
        let revealed = outbox_ok(&db, &words("saga show checkout 1 --reveal")).await.stdout;
        assert!(revealed.contains("Lovelace") && !revealed.contains("[safe"), "{revealed}");
    }
}
