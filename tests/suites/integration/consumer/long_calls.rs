//! Steps that take longer than the default timeouts.

use std::time::Duration;

use outbox_runtime::{
    Delivery,
    consumer::{ConsumerBuilder, effects::Effects},
};
use outbox_test_support::{
    Kind, TestDb,
    database_transport::{consumer, create_tables, register},
    fixtures::tally::TallyEvent,
};
use tokio::time::{sleep, timeout};
use tracing_subscriber::util::SubscriberInitExt as _;

use super::mailer::{open_tallies, start_on_feed};

/// Applies two events with one slot. The first has a step for each of `seconds`, which takes that long. Checks that no
/// attempt fails and that nothing is logged.
async fn assert_runs_quietly(configure: fn(ConsumerBuilder) -> ConsumerBuilder, seconds: &'static [u64]) {
    let db = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    register(&db, "exports").await;
    open_tallies(&db, 1, 2).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    let _guard = subscriber.with_writer(log.reopen().unwrap()).finish().set_default();
    let exports = configure(consumer(&db.conn, "exports")).concurrency(1).effects(
        move |_: TallyEvent, delivery: Delivery, effects: Effects| async move {
            for &seconds in if delivery.aggregate_sequence() == 1 { seconds } else { &[] } {
                let export = async move |_| {
                    sleep(Duration::from_secs(seconds)).await;
                    Ok(())
                };
                effects.idempotent(&format!("export-{seconds}"), export).await?;
            }
            Ok(())
        },
    );
    let exports = start_on_feed(&db, exports).await;
    let mut status = exports.status();
    let ended = status.wait_for(|status| status.applied == 2 || status.failures > 0);
    assert_eq!(timeout(Duration::from_mins(1), ended).await.unwrap().unwrap().failures, 0);
    let text = std::fs::read_to_string(log.path()).unwrap();
    assert!(!text.contains("outbox_runtime"), "{text}");
}

#[stage(extended)]
#[tokio::test]
async fn step_may_take_as_long_as_a_handler() {
    assert_runs_quietly(|consumer| consumer.handler_timeout(Duration::from_mins(5)), &[32]).await;
}

#[stage(extended)]
#[tokio::test]
async fn step_within_its_timeout_does_not_stall_the_instance() {
    assert_runs_quietly(|consumer| consumer.handler_timeout(Duration::from_secs(2)), &[15]).await;
}

#[stage(extended)]
#[tokio::test]
async fn series_of_steps_does_not_stall_the_instance() {
    assert_runs_quietly(|consumer| consumer.handler_timeout(Duration::from_secs(2)), &[4, 5, 6]).await;
}
