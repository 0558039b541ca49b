//! Unfinished work fails a test unless it is expected, and so does an endless chain of events.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    admin::repair::{Change, EventRepair, Target},
    consumer::permanent,
    now,
    prelude::*,
    testing::{ProblemKind, TestError, TestService, Transcript},
};
use outbox_test_support::{
    Kind, RETRY, TestDb,
    fixtures::{
        account::{Account, Credited},
        cart::{self, Cart, CartId, LineAdded, line},
        tally::{Closed, Opened, Paid, Tally},
    },
    projection::{create_model, join, model, order, require_user, totals_then},
    saga::envelope,
    test_service::{DAY, HOUR, assert_problem, deploy, settle},
};

use super::fixture::*;

async fn repair_last(db: &TestDb, transcript: &Transcript, change: Change) {
    let failed = transcript.deliveries().into_iter().rfind(|delivery| delivery.error.is_some()).unwrap();
    let target = Target::Consumer(&failed.consumer);
    EventRepair::new(target, failed.event.context.event_id, change).apply(&db.conn, RETRY).await.unwrap();
}

async fn reject_second(event: Opened, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    if delivery.aggregate_id() == "2" {
        return Err(permanent("invalid total"));
    }
    note_id(event, delivery, tx).await
}

#[databases(sqlite, postgres, mariadb)]
async fn quarantine_must_be_expected_by_every_call_until_it_is_repaired(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [consumer(&db, "billing").on(reject_second), accounts(&db)]).await.unwrap();
    for id in 1..=3 {
        open(&db, id).await;
    }
    let transcript = app.expect_problem("billing").settle().await.unwrap();
    assert_eq!(transcript.problems()[0].kind, ProblemKind::Quarantined);
    assert_eq!(notes(&db).await, ["1", "3"]);
    assert_problem(app.settle().await, "billing", ProblemKind::Quarantined, "invalid total");
    assert_problem(app.expect_problem("accounts").settle().await, "billing", ProblemKind::Quarantined, "tally 2");

    repair_last(&db, &transcript, Change::Skip).await;
    app.settle().await.unwrap();
    let result = app.expect_problem("billing").settle().await;
    assert_eq!(result.unwrap_err().to_string(), "expected `billing` to have a problem, but it has none");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn halted_projection_continues_after_a_skip_that_its_rebuild_repeats(kind: Kind) {
    let db = database(kind).await;
    let scenario = async {
        let app = deploy(&db, [report(&db).on(reject_second)]).await.unwrap();
        for id in 1..=3 {
            open(&db, id).await;
        }
        let transcript = assert_problem(app.settle().await, "report", ProblemKind::Halted, "invalid total");
        app.expect_problem("report").settle().await.unwrap();
        assert_eq!(notes(&db).await, ["1"]);
        repair_last(&db, &transcript, Change::Skip).await;
        app.settle().await.unwrap();
        assert_eq!(notes(&db).await, ["1", "3"]);
    };
    check_after(&[], scenario).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn child_before_its_parent_halts_a_projection_until_a_retry_succeeds(db: TestDb) {
    create_model(&db).await;
    order(&db, 1..=1).await;
    join(&db, 1..=1).await;
    let app = deploy(&db, [totals_then(&db, require_user)]).await.unwrap();
    assert_problem(app.settle().await, "totals", ProblemKind::Halted, "buy.ordered (buy 1)");
    assert_eq!(model(&db).await, (0, 0));
    db.run("INSERT INTO totals VALUES (1, 0)").await;
    app.advance(HOUR).await.unwrap();
    assert_eq!(model(&db).await, (2, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_is_reported_until_its_consumer_is_removed(kind: Kind) {
    let db = database(kind).await;
    open(&db, 1).await;
    // The second consumer inserts the same account.
    let result = settle(&db, [accounts(&db), consumer(&db, "twin").on(open_account)]).await;
    assert_problem(result, "twin", ProblemKind::Failing, "failed to save aggregate `account`");
    settle(&db, [accounts(&db)]).await.unwrap();
    assert_eq!(db.rows("accounts").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn gap_and_unknown_type_are_reported_by_every_call(kind: Kind) {
    let db = database(kind).await;
    let strict =
        on_broker(&db, "strict").consumer("strict", |strict| strict.park_unknown_types(true).on(note_id::<Paid>));
    let app = TestService::new(strict).await.unwrap();
    let mut second = envelope(&Paid { total: 5 });
    second.context.aggregate_sequence = 2;
    app.receive_envelope(second).await.unwrap();
    for _ in 0..2 {
        assert_problem(app.settle().await, "strict", ProblemKind::Parked, "gap");
    }
    open(&db, 1).await;
    let transcript = app.expect_problem("strict").settle().await.unwrap();
    assert!(transcript.problems().iter().any(|problem| problem.message.contains(Opened::TYPE)), "{transcript}");
}

async fn fill_cart(tx: &Tx, sku: &'static str) -> Result<(), HandlerError> {
    let id = CartId("c".into());
    let lines = vec![line::Model { id: i32::generated(), cart_id: id.clone(), sku: "pen".into() }];
    let mut cart = Cart::new(cart::Model { id, owner: "ana".into() });
    cart.lines = lines;
    cart.emit(LineAdded { sku: "pen".into() });
    cart.schedule_timer("reminder", now() + HOUR, LineAdded { sku: "reminder".into() });
    // This payload is checked only after the child has been written.
    cart.emit_with(move |_| LineAdded { sku: sku.into() });
    cart.save(tx).await?;
    Ok(())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn refused_payload_rolls_back_children_and_timers(kind: Kind) {
    let db = database(kind).await;
    db.create_table(cart::Entity).await;
    db.create_table(line::Entity).await;
    open(&db, 1).await;
    let carts = |sku: &'static str| {
        consumer(&db, "carts").on(async move |_: Opened, _: Delivery, tx: &Tx| fill_cart(tx, sku).await)
    };
    let app = deploy(&db, [carts("\0")]).await.unwrap();
    let transcript = assert_problem(app.advance(DAY).await, "carts", ProblemKind::Quarantined, "invalid payload");
    assert_eq!((db.rows("cart_lines").await, db.rows("outbox_events").await), (0, 1));
    assert_eq!(db.rows("outbox_timers").await, 0);

    let app = deploy(&db, [carts("ink")]).await.unwrap();
    repair_last(&db, &transcript, Change::Retry).await;
    assert_eq!(app.settle().await.unwrap().events::<LineAdded>().len(), 2);
    assert_eq!(db.rows("outbox_timers").await, 1);
    assert_eq!(app.advance(HOUR).await.unwrap().events::<LineAdded>().len(), 1);
    assert_eq!((db.rows("cart_lines").await, db.rows("outbox_pending").await), (1, 0));
}

/// Each round subtracts 1 from the total, and emits `copies` events unless the result is 0.
async fn count_down(db: &TestDb, total: i64, copies: usize) -> Result<Transcript, TestError> {
    let ping = consumer(db, "ping").on(async |event: Opened, _: Delivery, tx: &Tx| {
        Account::append(tx, 1, Credited { cents: event.total - 1 }).await?;
        Ok(())
    });
    let pong = consumer(db, "pong").on(async move |event: Credited, _: Delivery, tx: &Tx| {
        if event.cents != 0 {
            Tally::append_all(tx, vec![(1_i64, Opened { total: event.cents }); copies]).await?;
        }
        Ok(())
    });
    Tally::open(1, total).save(&db.conn).await.unwrap();
    settle(db, [ping, pong]).await
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cycle_that_ends_passes(kind: Kind) {
    let db = database(kind).await;
    assert_eq!(count_down(&db, 20, 1).await.unwrap().events::<Credited>().len(), 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn endless_chain_that_branches_fails_with_its_cycle(kind: Kind) {
    let db = database(kind).await;
    // This reaches the limit after a few deliveries.
    let error = count_down(&db, -1, 995).await.unwrap_err();
    let text = error.to_string();
    let cycle = text.strip_prefix("endless chain of events: ").expect(&text);
    assert_eq!(cycle, "account.credited -> (pong) -> tally.opened -> (ping) -> account.credited");
}

#[databases(extended(sqlite))]
async fn timer_that_is_always_due_fails_with_a_hint(kind: Kind) {
    async fn schedule<E: Send>(_: E, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        Ok(Tally::schedule_timer_for(tx, 1, "expiry", now(), Closed { total: 5 }).await?)
    }
    let db = database(kind).await;
    open(&db, 1).await;
    let error = settle(&db, [consumer(&db, "expiry").on(schedule::<Opened>).on(schedule::<Closed>)]).await.unwrap_err();
    let text = error.to_string();
    let cycle = text.strip_prefix("endless chain of events: ").expect(&text);
    assert_eq!(
        cycle,
        "the timer of `tally.closed` keeps becoming due at once; schedule it later than `outbox_runtime::now()`, \
         and do not use `Utc::now()`"
    );
}

#[databases(extended(sqlite))]
async fn recurring_timer_on_the_system_clock_fails(kind: Kind) {
    async fn renew<E: Send>(_: E, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        Ok(Tally::schedule_timer_for(tx, 1, "renew", Utc::now() + 30 * DAY, Closed { total: 5 }).await?)
    }
    let db = database(kind).await;
    let app = deploy(&db, [consumer(&db, "renewal").on(renew::<Opened>).on(renew::<Closed>)]).await.unwrap();
    open(&db, 1).await;
    let error = app.advance(61 * DAY).await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("endless chain of events") && text.contains("Utc::now()"), "{text}");
}

#[databases(extended(sqlite))]
async fn recurring_timer_may_catch_up_even_with_a_short_period(kind: Kind) {
    for period in [DAY + Duration::from_micros(1), Duration::from_millis(1)] {
        let db = database(kind).await;
        let renewal = consumer(&db, "renewal").on(async move |event: Opened, _: Delivery, tx: &Tx| {
            if let Ok(remaining) = u32::try_from(124 - event.total) {
                let next = Opened { total: event.total + 1 };
                Tally::schedule_timer_for(tx, 1, "renew", now() - period * remaining, next).await?;
            }
            Ok(())
        });
        open(&db, 1).await;
        assert_eq!(settle(&db, [renewal]).await.unwrap().deliveries().len(), 121);
    }
}
