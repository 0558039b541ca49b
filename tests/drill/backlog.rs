//! The drill: no relay for a while, the alarm, a restart, back to nothing.

use std::time::Instant;

use outbox_runtime::{Relay, admin};

use super::{Filling, assert_once_and_in_order, fill, tell};
use crate::{
    relay::pending,
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

const EVENTS: i64 = 200_000;
/// What somebody would set.
const ALERT: u64 = 150_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_backlog_of_200_000_raises_the_alarm_and_is_worked_off_in_order() {
    let db = TestDb::new(Kind::Postgres).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let recorder = Recorder::new();
    let pool = tap.pool(&db, 8).await;
    let relay = Relay::builder(pool.clone(), recorder.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert!(admin::backlog(&db.conn).await.unwrap().pending < ALERT);
    relay.stop().await.unwrap();

    fill(&db, Filling::new(1, 2_000, EVENTS / 2_000)).await;
    let alarm = admin::backlog(&db.conn).await.unwrap();
    assert!(alarm.pending > ALERT && alarm.is_estimated, "{alarm:?}");
    let waited = alarm.oldest.unwrap();

    tap.take();
    let started = Instant::now();
    let relay = Relay::builder(pool, recorder.clone()).start().await.unwrap();
    recorder.wait_for(20_000).await;
    // What this test asks with stands beside the relay's pool.
    let connections =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'";
    let own = i64::from(db.conn.get_postgres_connection_pool().size());
    let connections = db.count(connections).await - own;
    recorder.wait_for(usize::try_from(EVENTS).unwrap()).await;
    relay.status().wait_for(|status| status.caught_up && status.published == 200_000).await.unwrap();
    let (elapsed, statements) = (started.elapsed(), tap.take().len());
    relay.stop().await.unwrap();
    let after = admin::backlog(&db.conn).await.unwrap();
    assert_eq!((after.pending, after.oldest, after.is_estimated), (0, None, false));
    assert_eq!(pending(&db).await, 0);
    let of = assert_once_and_in_order(&recorder.log());
    assert!(of.len() == 2_000 && of.values().all(|n| *n == EVENTS / 2_000));
    #[allow(clippy::cast_precision_loss, reason = "figures to be read")]
    let (rate, per_second, per_event) = (
        EVENTS as f64 / elapsed.as_secs_f64(),
        statements as f64 / elapsed.as_secs_f64(),
        statements as f64 / EVENTS as f64,
    );
    tell(&format!(
        "{EVENTS} after {waited:?}, in {elapsed:?}: {rate:.0} events, {per_second:.0} statements a second, {connections} connections"
    ));
    // A read brings up to 2,000 events, a mark takes what came in 20 ms; the bound leaves room for several of each.
    assert!(per_event < 0.01, "{statements} statements for {EVENTS} events");
    assert!(connections <= 4, "{connections} connections");
}
