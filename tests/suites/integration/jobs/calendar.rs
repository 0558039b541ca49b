//! Cron expressions and time zones.

use outbox_runtime::{job::cron, testing::TestService};
use outbox_test_support::{TestDb, test_service::service};

use super::Runs;

#[databases(sqlite, extended(postgres, mariadb))]
async fn job_follows_both_changes_of_daylight_saving_time(db: TestDb) {
    for (expression, start, expected) in [
        ("30 2 * * *", "2030-03-29T12", ["30 02:30 +01", "31 03:00 +02", "01 02:30 +02"]),
        ("30 2 * * *", "2030-10-25T12", ["26 02:30 +02", "27 02:30 +02", "28 02:30 +01"]),
        ("30 2,14 * * *", "2031-03-29T12", ["29 14:30 +01", "30 03:00 +02", "30 14:30 +02"]),
        ("30 2,14 * * *", "2031-10-25T12", ["25 14:30 +02", "26 02:30 +02", "26 14:30 +01"]),
        ("30 * * * *", "2032-03-28T00", ["28 01:30 +01", "28 03:30 +02", "28 04:30 +02"]),
        ("30 * * * *", "2032-10-31T00", ["31 02:30 +02", "31 02:30 +01", "31 03:30 +01"]),
        // A start in the repeated hour does not repeat the day's run.
        ("30 2 * * *", "2033-10-30T01", ["31 02:30 +01", "01 02:30 +01", "02 02:30 +01"]),
        // In UTC, each midnight falls on the previous day.
        ("0 0 * * *", "2034-03-24T12", ["25 00:00 +01", "26 00:00 +01", "27 00:00 +02"]),
    ] {
        let runs = Runs::default();
        let release = runs.add_to(service(&db), start, cron(expression, "Europe/Berlin").unwrap());
        let builder = TestService::builder().service(release).start_at(format!("{start}:00:00.5Z").parse().unwrap());
        let app = builder.start().await.unwrap();
        for _ in expected {
            app.fire_next_timer().await.unwrap();
        }
        app.settle().await.unwrap();
        let runs = runs.0.borrow().clone();
        let local: Vec<_> = runs.iter().map(|run| run.local_due_at.format("%d %H:%M%.f %:::z").to_string()).collect();
        assert_eq!(local, expected, "{expression}");
        assert!(runs.iter().all(|run| run.local_due_at == run.due_at));
    }
}

#[test]
fn error_names_the_invalid_expression_or_zone() {
    for (expression, zone, expected) in [
        ("at noon", "UTC", "invalid cron expression `at noon`"),
        ("", "UTC", "invalid cron expression ``"),
        ("0 24 * * *", "UTC", "invalid cron expression `0 24 * * *`"),
        ("0 0 30 2 *", "UTC", "invalid cron expression `0 0 30 2 *`"),
        ("0 0 * * *", "Europe/Atlantis", "unknown time zone `Europe/Atlantis`"),
    ] {
        let error = cron(expression, zone).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}
