//! Steps that wait for outside events, without a database.

use checkout::{events::*, shop::Checkout};
use outbox_runtime::{
    Envelope, Payload as _,
    saga::{Phase, Repair, Saga},
    testing::SagaTest,
};
use outbox_test_support::saga::{
    HOUR, charged, placed,
    prepaid::{Paid, RefundDue, paid, pay, refund_due, reserve, saga, ship, start},
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

/// Returns the receipt and reason of each `RefundDue`, and the type of every other event.
fn sent(test: &mut SagaTest) -> Vec<String> {
    let describe = |event: Envelope| {
        RefundDue::load(&event).map_or(event.event_type, |due| format!("{} {}", due.receipt, due.reason))
    };
    test.take_sent().into_iter().map(describe).collect()
}

fn at_reserve(saga: Saga) -> SagaTest {
    let mut test = SagaTest::new(saga);
    test.deliver(&placed(1)).unwrap();
    test.next_sent::<ReserveStock>().unwrap();
    test
}

#[test]
fn wait_that_does_not_succeed_is_not_compensated() {
    let endings: [fn(&mut SagaTest); 3] = [
        |test| test.advance(HOUR).unwrap(),
        |test| test.repair(1, Repair::Abort).unwrap(),
        |test| test.deliver(&Declined { order: 1 }).unwrap(),
    ];
    let irreversible = reserve(start())
        .wait_for("pay", HOUR, |event: &Paid| event.order)
        .failed_on(|event: &Declined| event.order)
        .irreversible()
        .on_unused(refund_due)
        .ignore_unused::<Declined>();
    for definition in [saga(), ship(irreversible)] {
        for end in endings {
            let mut test = at_reserve(definition.clone());
            test.reply(&StockReserved { order: 1 }).unwrap();
            end(&mut test);
            test.deliver(&paid(1, "late")).unwrap();
            test.deliver(&Declined { order: 1 }).unwrap();
            assert_eq!(sent(&mut test), [ReleaseStock::TYPE, "late not_needed"]);
        }
    }
}

#[test]
fn used_event_outlasts_the_buffer_timeout_and_is_compensated() {
    let mut test = at_reserve(saga());
    assert!(test.reply(&paid(1, "a")).is_err());
    test.deliver(&paid(1, "a")).unwrap();
    test.advance(99 * HOUR).unwrap();
    test.reply(&StockReserved { order: 1 }).unwrap();
    test.reply(&Undeliverable { order: 1 }).unwrap();
    test.advance(99 * HOUR).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE, Refund::TYPE]);
}

#[test]
fn consecutive_waits_use_events_that_arrived_in_another_order() {
    let builder = pay(start(), "pay").wait_for("fee", HOUR, |event: &Charged| event.order).read_only();
    let mut test = SagaTest::new(builder.ignore_unused::<Charged>().build().unwrap());
    test.deliver(&charged(1)).unwrap();
    test.deliver(&paid(1, "a")).unwrap();
    test.deliver(&placed(1)).unwrap();
    assert_eq!(test.progress(1).unwrap().phase(), Phase::Completed);
}

#[test]
fn event_without_a_step_or_a_valid_key_is_unused_at_once() {
    let mut test = at_reserve(ship(pay(reserve(start()), "pay").disabled()));
    test.deliver(&paid(1, "a")).unwrap();
    let keyless = Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| ("", Checkout::from(event)))
        .wait_for("pay", HOUR, |_: &Paid| "")
        .read_only()
        .on_unused(refund_due);
    test.redeploy(keyless.build().unwrap());
    test.deliver(&paid(1, "b")).unwrap();
    assert_eq!(sent(&mut test), ["a no_step", "b no_instance"]);
}

#[test]
fn renamed_step_survives_a_deployment_and_a_rollback() {
    let renamed = || ship(pay(reserve(start()), "collect").stored_as("pay"));
    for (first, second) in [(saga(), renamed()), (renamed(), saga())] {
        let mut test = at_reserve(first);
        assert_eq!(test.progress(1).unwrap().steps().collect::<Vec<_>>(), ["reserve", "pay", "ship"]);
        test.redeploy(second);
        test.deliver(&paid(1, "a")).unwrap();
        test.reply(&StockReserved { order: 1 }).unwrap();
        test.reply(&Undeliverable { order: 1 }).unwrap();
        test.reply(&Refunded { order: 1 }).unwrap();
        assert_eq!(sent(&mut test), [Ship::TYPE, Refund::TYPE, ReleaseStock::TYPE]);
    }
}

#[test]
fn older_release_keeps_the_event_of_a_wait_renamed_without_stored_as() {
    let mut test = at_reserve(ship(pay(reserve(start()), "collect")));
    test.redeploy(saga());
    test.deliver(&paid(1, "a")).unwrap();
    assert!(test.reply(&StockReserved { order: 1 }).is_err());
    test.redeploy(ship(pay(reserve(start()), "pay").stored_as("collect")));
    test.reply(&StockReserved { order: 1 }).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE]);
}

/// Returns the release before [`saga`], in which `pay` sends a command.
fn with_command() -> Saga {
    ship(
        reserve(start())
            .step("pay", HOUR, |state| Charge { order: state.order, cents: 1 })
            .done_on(|event: &Paid| event.order)
            .compensate(HOUR, |state| Refund { order: state.order })
            .compensation_done_on(|event: &Refunded| event.order),
    )
}

#[test]
fn wait_replaces_a_command_that_was_sent() {
    for (delay, expected) in [(HOUR / 2, vec![Ship::TYPE]), (HOUR, vec![Refund::TYPE, "a no_step"])] {
        let mut test = at_reserve(with_command());
        test.reply(&StockReserved { order: 1 }).unwrap();
        test.next_sent::<Charge>().unwrap();
        test.redeploy(saga());
        test.advance(delay).unwrap();
        test.deliver(&paid(1, "a")).unwrap();
        assert_eq!(sent(&mut test), expected);
    }
}

#[test]
fn wait_replaces_a_command_that_was_not_sent() {
    for (delay, expected) in [(HOUR / 2, vec![Ship::TYPE]), (HOUR, vec![ReleaseStock::TYPE, "a not_needed"])] {
        let mut test = at_reserve(with_command());
        test.redeploy(saga());
        test.reply(&StockReserved { order: 1 }).unwrap();
        test.advance(delay).unwrap();
        test.deliver(&paid(1, "a")).unwrap();
        assert_eq!(sent(&mut test), expected);
    }
}

#[test]
fn release_with_the_command_leaves_a_buffered_payment_to_the_wait() {
    let mut test = at_reserve(with_command());
    test.redeploy(saga());
    test.deliver(&paid(1, "a")).unwrap();
    test.redeploy(with_command());
    assert!(test.deliver(&paid(1, "b")).is_err());
    assert!(test.reply(&StockReserved { order: 1 }).is_err());
    test.redeploy(saga());
    test.reply(&StockReserved { order: 1 }).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE]);
}

#[test]
fn wait_can_be_repaired_if_the_release_with_the_command_has_ignored_its_event() {
    for (repair, next) in [(Repair::Resolve, Ship::TYPE), (Repair::Abort, Refund::TYPE)] {
        let mut test = at_reserve(with_command());
        test.deliver(&paid(1, "a")).unwrap();
        test.redeploy(saga());
        test.reply(&StockReserved { order: 1 }).unwrap();
        test.advance(HOUR).unwrap();
        test.repair(1, repair).unwrap();
        assert_eq!(sent(&mut test), [next]);
    }
}

#[test]
fn stuck_wait_needs_its_event_and_cannot_be_resolved() {
    let builder = start()
        .step("reserve", HOUR, |state| ReserveStock { order: state.order, discs: 1 })
        .done_on(|event: &StockReserved| event.order)
        .irreversible()
        .wait_for("pay", HOUR, |event: &Paid| event.order)
        .irreversible()
        .on_unused(refund_due);
    let mut test = at_reserve(ship(builder));
    test.reply(&StockReserved { order: 1 }).unwrap();
    test.advance(HOUR).unwrap();
    assert!(test.progress(1).unwrap().stuck_reason().is_some());
    assert!(test.repair(1, Repair::Resolve).unwrap_err().to_string().contains("emit or repair"));
    test.deliver(&paid(1, "a")).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE]);
}

#[test]
fn every_payment_is_used_or_refunded_once_in_random_histories() {
    for seed in 0..1_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut test = SagaTest::new(saga());
        let mut receipts = Vec::new();
        let mut used = None;
        for number in 10..35 {
            // A reply or a repair may be impossible at this point.
            match rng.random_range(0..16) {
                0..=2 => {
                    receipts.push(number.to_string());
                    test.deliver(&paid(1, &number.to_string())).unwrap();
                }
                3..=4 => test.deliver(&placed(1)).unwrap(),
                5 => test.deliver(&Declined { order: 1 }).unwrap(),
                6 => test.advance(HOUR * rng.random_range(0..120_u32)).unwrap(),
                7 => drop(test.reply(&OutOfStock { order: 1 })),
                8 => drop(test.reply(&Undeliverable { order: 1 })),
                9 => drop(test.reply(&Shipped { order: 1 })),
                10 => drop(test.reply(&Refunded { order: 1 })),
                11 => drop(test.repair(1, if rng.random_bool(0.5) { Repair::Abort } else { Repair::Abandon })),
                _ => drop(test.reply(&StockReserved { order: 1 })),
            }
            if let Some(state) = test.progress(1).and_then(outbox_runtime::saga::Progress::state) {
                used = Checkout::load(&state).unwrap().receipt;
            }
        }
        test.advance(200 * HOUR).unwrap();
        let events = test.take_sent();
        let count = |name: &str| events.iter().filter(|event| event.event_type == name).count();
        let is_undone = test.progress(1).is_some_and(|progress| progress.cause().is_some());
        assert_eq!(count(Ship::TYPE), usize::from(used.is_some()), "seed {seed}");
        assert_eq!(count(Refund::TYPE), usize::from(used.is_some() && is_undone), "seed {seed}");
        let refunded = events.iter().filter_map(|event| RefundDue::load(event).ok()).map(|due| due.receipt);
        let mut settled: Vec<_> = refunded.chain(used).collect();
        settled.sort();
        assert_eq!(settled, receipts, "seed {seed}");
    }
}
