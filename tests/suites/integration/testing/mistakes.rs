//! Common mistakes fail an exploration, and their corrections pass it. `contracts` covers misspelled fields.

use outbox_runtime::{
    now,
    prelude::*,
    testing::{TestError, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{Closed, Opened, Tally},
    projection::{Activity, Ordered, apply, create_model, join, model, order, require_user},
    test_service::{DAY, deploy},
};
use uuid::Uuid;

use super::fixture::*;

/// Asserts that `test` first fails at `first_seed` because of `reason`, repeats that failure, and passes once it is
/// corrected. Returns the report.
pub(super) async fn assert_found(
    first_seed: u64,
    reason: &str,
    test: impl AsyncFn(&TestDb, bool) -> anyhow::Result<()>,
) -> String {
    let test = &test;
    let run = |is_correct: bool| {
        explore(move || async move {
            let db = database(Kind::Sqlite).await;
            test(&db, is_correct).await?;
            anyhow::Ok(db)
        })
    };
    let error = run(false).await.unwrap_err();
    let repeated = run(false).seed(first_seed).await.unwrap_err();
    let [steps, repeated_steps] = [&error, &repeated].map(|error| {
        let TestError::Seed { seed, failure, transcript, .. } = error else { panic!("{error:?}") };
        assert!(*seed == first_seed && failure.contains(reason) && !transcript.is_empty(), "{error:?}");
        transcript.to_string()
    });
    assert_eq!(steps, repeated_steps);
    let text = error.to_string();
    assert!(text.contains(&steps) && text.contains(&format!("OUTBOX_EXPLORE_SEED={first_seed}")), "{text}");
    run(true).await.unwrap();
    text
}

#[tokio::test]
async fn consumer_is_missing_from_the_service() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let mut consumers = vec![accounts(db)];
        consumers.extend(is_correct.then(|| payments(db)));
        let app = deploy(db, consumers).await?;
        open(db, 1).await;
        app.settle().await?;
        anyhow::ensure!(db.count("SELECT count(*) FROM tallies WHERE paid").await == 1, "the tally is unpaid");
        Ok(())
    }
    assert_found(0, "the tally is unpaid", test).await;
}

async fn send(effects: Effects, mailer: Requests, is_step: bool) -> anyhow::Result<()> {
    if is_step {
        effects
            .at_least_once("mail", async move || {
                mailer.add("welcome");
                Ok(())
            })
            .await?;
    } else {
        mailer.add("welcome");
    }
    Ok(())
}

async fn assert_one_request(
    db: &TestDb,
    configure: impl FnOnce(ConsumerBuilder, Requests) -> ConsumerBuilder,
) -> anyhow::Result<()> {
    let requests = Requests::default();
    let app = deploy(db, [configure(consumer(db, "shop"), requests.clone())]).await?;
    open(db, 1).await;
    app.settle().await?;
    let count = requests.all().len();
    assert_eq!(count, 1, "{count} requests");
    Ok(())
}

#[stage(extended)]
#[tokio::test]
async fn handler_sends_an_email_directly() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        assert_one_request(db, |shop, mailer| {
            if is_correct {
                shop.effects(move |_: Opened, _, effects| send(effects, mailer, true))
            } else {
                shop.on(async move |_: Opened, _: Delivery, _: &Tx| {
                    mailer.add("welcome");
                    Ok(())
                })
            }
        })
        .await
    }
    let text = assert_found(2, "2 requests", test).await;
    assert!(text.contains("fault: shop rolled back #1"), "{text}");
}

#[stage(extended)]
#[tokio::test]
async fn effects_closure_sends_an_email_outside_a_step() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        assert_one_request(db, |shop, mailer| {
            shop.effects(move |_: Opened, _, effects| send(effects, mailer, is_correct))
        })
        .await
    }
    assert_found(2, "2 requests", test).await;
}

#[stage(extended)]
#[tokio::test]
async fn effect_omits_its_idempotency_key() {
    async fn charge(effects: Effects, gateway: Requests, is_correct: bool) -> anyhow::Result<()> {
        effects
            .idempotent("charge", async move |key| {
                gateway.add_once(if is_correct { key } else { Uuid::new_v4() });
                Ok(())
            })
            .await?;
        Ok(())
    }
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        assert_one_request(db, |shop, gateway| {
            shop.effects(move |_: Opened, _, effects| charge(effects, gateway, is_correct))
        })
        .await
    }
    let text = assert_found(2, "2 requests", test).await;
    assert!(text.contains("fault: shop lost the response of `charge`"), "{text}");
}

#[tokio::test]
async fn consumer_assumes_that_the_customer_precedes_the_order() {
    async fn apply_or_fail(event: Activity, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
        let Activity::Ordered(Ordered { user }) = event else { return apply(event, delivery, tx).await };
        apply(event, delivery.clone(), tx).await?;
        require_user(Ordered { user }, delivery, tx).await
    }
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        create_model(db).await;
        let totals = consumer(db, "totals");
        let app = deploy(db, [if is_correct { totals.on(apply_or_fail) } else { totals.on(apply) }]).await?;
        join(db, 1..=1).await;
        order(db, 1..=1).await;
        app.settle().await?;
        assert_eq!(model(db).await, (1, 1), "the order is lost");
        Ok(())
    }
    let text = assert_found(1, "the order is lost", test).await;
    assert!(text.contains("totals applied #2 buy.ordered\n  totals applied #1 user.joined"), "{text}");
}

#[stage(extended)]
#[tokio::test]
async fn timer_cancels_an_order_that_was_paid_after_it_fired() {
    async fn expire(tx: &Tx, is_correct: bool) -> anyhow::Result<()> {
        let mut tally = Tally::load(tx, 1_i64).await?;
        if !(is_correct && tally.paid) {
            tally.delete(tx).await?;
        }
        Ok(())
    }
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let expiry =
            consumer(db, "expiry").on(async move |_: Closed, _: Delivery, tx: &Tx| expire(tx, is_correct).await);
        let app = deploy(db, [expiry]).await?;
        let mut tally = Tally::open(1, 5);
        tally.schedule_timer("expiry", now() + DAY, Closed { total: 5 });
        tally.save(&db.conn).await?;
        app.fire_next_timer().await?;
        tally.pay();
        tally.cancel_timer("expiry").save(&db.conn).await?;
        assert_eq!(app.settle().await?.deliveries().len(), 1);
        assert_eq!(db.rows("tallies").await, 1, "the paid tally is deleted");
        Ok(())
    }
    assert_found(0, "the paid tally is deleted", test).await;
}

const CHANGED_NOTE: &str = r#"a rebuild has changed the columns ["note"] of `notes`"#;

#[stage(extended)]
#[tokio::test]
async fn projection_reads_the_clock() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let projection = report(db).on(async move |_: Opened, delivery: Delivery, tx: &Tx| {
            let time = if is_correct { delivery.occurred_at() } else { now() };
            write_note(tx, time.date_naive().to_string()).await
        });
        let app = deploy(db, [projection]).await?;
        open(db, 1).await;
        app.settle().await?;
        Ok(())
    }
    assert_found(0, CHANGED_NOTE, test).await;
}

#[stage(extended)]
#[tokio::test]
async fn projection_reads_the_current_row() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let projection = report(db).on(async move |event: Opened, _: Delivery, tx: &Tx| {
            let total = if is_correct { event.total } else { Tally::load(tx, 1_i64).await?.total };
            write_note(tx, total.to_string()).await
        });
        let app = deploy(db, [projection]).await?;
        let mut tally = Tally::open(1, 5);
        tally.save(&db.conn).await?;
        app.settle().await?;
        tally.raise(2);
        tally.save(&db.conn).await?;
        Ok(())
    }
    let text = assert_found(0, CHANGED_NOTE, test).await;
    assert!(text.contains("note = '5'") && text.contains("note = '7'"), "{text}");
}

#[stage(extended)]
#[tokio::test]
async fn batch_handler_uses_only_its_first_event() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let bulk = consumer(db, "bulk").on_batch(async move |events: Vec<(Opened, Delivery)>, tx: &Tx| {
            for (event, delivery) in events.into_iter().take(if is_correct { usize::MAX } else { 1 }) {
                note_id(event, delivery, tx).await?;
            }
            Ok(())
        });
        let app = deploy(db, [bulk]).await?;
        save_all(&mut [1, 2, 3].map(|id| Tally::open(id, 5)), &db.conn).await?;
        app.settle().await?;
        assert_eq!(db.rows("notes").await, 3, "notes are missing");
        Ok(())
    }
    assert_found(0, "notes are missing", test).await;
}
