//! Databases that fail for a moment: the relay goes on soon after, however seldom it polls.

use std::time::Duration;

use outbox_runtime::{Envelope, PublishError, RetryPolicy};

use super::{orders, patient, pending, quick};
use crate::{
    fixtures,
    support::{
        Kind, TestDb, each_database,
        proxy::Wiretap,
        publisher::{Failing, Gated, Recorder},
    },
};

const RARELY: Duration = Duration::from_hours(1);
const SOON: Duration = Duration::from_secs(25);

async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(SOON, future).await.unwrap_or_else(|_| panic!("{what}: not within {SOON:?}"))
}

each_database! {
    async fn marks_and_holds_that_failed_are_made_up_for(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = orders(&db, 3, 2).await[0].to_string();
        let gated = Gated::new();
        let relay = quick(&db.conn, gated.clone())
            .poll(Duration::from_millis(5), RARELY)
            .lease(Duration::from_secs(30))
            .publish_timeout(Duration::from_secs(20))
            .start()
            .await
            .unwrap();
        gated.wait_for_arrivals(3).await;
        db.run("ALTER TABLE outbox_lanes RENAME TO hidden_lanes").await;
        gated.let_through(6);
        let mut status = relay.status();
        let failed = |what: &'static str| move |status: &outbox_runtime::RelayStatus| status.last_error.as_deref().is_some_and(|error| error.contains(what));
        soon("a failed mark", status.wait_for(failed("complete"))).await.unwrap();
        db.run("ALTER TABLE hidden_lanes RENAME TO outbox_lanes").await;
        soon("marks", status.wait_for(|status| status.published == 6)).await.unwrap();
        soon("stop", relay.stop()).await.unwrap();

        let judge = move |event: &Envelope| {
            if event.context.aggregate_id == bad { Err(PublishError::rejected_retryable("later")) } else { Ok(()) }
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        db.run("ALTER TABLE outbox_holds RENAME TO hidden_holds").await;
        let relay = patient(&db.conn, publisher.clone())
            .poll(Duration::from_millis(5), RARELY)
            .retries(RetryPolicy::default().max_attempts(2).delays(Duration::from_millis(5), Duration::from_millis(5)))
            .start()
            .await
            .unwrap();
        let mut status = relay.status();
        soon("a failed read", status.wait_for(failed("read"))).await.unwrap();
        db.run("ALTER TABLE hidden_holds RENAME TO outbox_holds").await;
        orders(&db, 1, 1).await;
        soon("what was committed", publisher.recorder.wait_for(1)).await;
        soon("stop", relay.stop()).await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

each_database! {
    /// It was tried again and again before all others.
    async fn a_hold_that_the_database_refuses_keeps_back_no_other(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = orders(&db, 1, 1).await[0];
        let trigger = format!(
            "CREATE TRIGGER refusal BEFORE INSERT ON outbox_holds WHEN NEW.aggregate_id = '{bad}' \
             BEGIN SELECT RAISE(ABORT, 'refusal'); END"
        );
        let check = format!("ALTER TABLE outbox_holds ADD CONSTRAINT refusal CHECK (aggregate_id <> '{bad}')");
        db.run(db.either(&trigger, &check, &check)).await;
        let judge = |_: &Envelope| Err(PublishError::rejected("poison"));
        let publisher = Failing { recorder: Recorder::new(), judge };
        let relay = quick(&db.conn, publisher).rejection_threshold(1_000).start().await.unwrap();
        let mut status = relay.status();
        let is_refused = |status: &outbox_runtime::RelayStatus| status.last_error.as_deref().is_some_and(|error| error.contains("refusal"));
        soon("a refused hold", status.wait_for(is_refused)).await.unwrap();
        orders(&db, 10, 1).await;
        soon("the others", status.wait_for(|status| status.quarantined == 10)).await.unwrap();
        let drop_check = "ALTER TABLE outbox_holds DROP CONSTRAINT refusal";
        db.run(db.either("DROP TRIGGER refusal", drop_check, drop_check)).await;
        soon("the first", status.wait_for(|status| status.quarantined == 11)).await.unwrap();
        relay.stop().await.unwrap();
    }
}

/// Each row takes its time, and a whole batch of them longer than a lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_read_that_takes_too_long_asks_for_less_the_next_time() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 200, 1).await;
    db.run(
        "CREATE FUNCTION slow(payload jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS \
         $$ BEGIN PERFORM pg_sleep(0.01); RETURN payload; END $$",
    )
    .await;
    db.run("ALTER TABLE outbox_events RENAME TO stored_events").await;
    db.run(
        "CREATE VIEW outbox_events AS SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
         schema_version, slow(payload) AS payload, headers, occurred_at, recorded_at FROM stored_events",
    )
    .await;
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).batch(200).start().await.unwrap();
    soon("all", recorder.wait_for(200)).await;
    drop(relay);
}

each_database! {
    /// It had been emptied to be given away, and then the other relay was gone.
    async fn a_lane_that_is_kept_after_all_is_read_again(db: TestDb) {
        fixtures::create_tables(&db).await;
        let gated = Gated::new();
        let relay = quick(&db.conn, gated.clone())
            .poll(Duration::from_millis(5), RARELY)
            .lease(Duration::from_secs(9))
            .publish_timeout(Duration::from_secs(7))
            .start()
            .await
            .unwrap();
        // Something of each lane is on its way, so none can be handed over.
        orders(&db, 1_000, 1).await;
        gated.wait_for_arrivals(256).await;
        let other = quick(&db.conn, gated.clone()).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.live_relays == 2).await.unwrap();
        drop(other);
        status.wait_for(|status| status.live_relays == 1).await.unwrap();
        gated.let_through(10_000);
        soon("all", status.wait_for(|status| status.published >= 1_000)).await.unwrap();
        relay.stop().await.unwrap();
    }
}

/// What was acknowledged under a lease that is over is not marked under the next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn acknowledgements_of_a_lost_lane_do_not_come_back() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 1, 1).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = tap.pool(&db, 8).await;
    let gated = Gated::new();
    let relay = quick(&pool, gated.clone()).lease(Duration::from_secs(4)).start().await.unwrap();
    gated.wait_for_arrivals(1).await;
    // The statement does not reach the server, and is given up after a lease.
    tap.block(Some("DELETE FROM outbox_pending"));
    gated.let_through(1);
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains("DELETE FROM outbox_pending"))).await;
    db.run("UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another'").await;
    relay.status().wait_for(|status| status.lost_lanes == 1).await.unwrap();
    // It gives the lane back, with the event held.
    db.run("UPDATE outbox_pending SET held = true").await;
    db.run(
        "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state) \
        SELECT aggregate_type, aggregate_id, 0, event_id, 1, 'quarantined' FROM outbox_events",
    )
    .await;
    db.run("UPDATE outbox_lanes SET claimed_by = NULL, claim_until = NULL").await;
    relay.status().wait_for(|status| status.lanes == 1).await.unwrap();
    tap.block(None);
    // Of the same lane, so they are marked together.
    orders(&db, 1, 1).await;
    gated.let_through(1);
    relay.status().wait_for(|status| status.published > 0).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.texts("SELECT state FROM outbox_status WHERE state <> 'published'").await, ["quarantined"]);
}
