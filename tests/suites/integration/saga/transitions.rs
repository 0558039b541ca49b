//! The transitions of a saga, without a database.

use checkout::{events::*, shop::Checkout};
use outbox_runtime::{
    Payload as _,
    saga::{Cause, Phase, Repair, Saga, SagaBuilder},
    testing::SagaTest,
};
use outbox_test_support::saga::{HOUR, builder, charged, placed, saga};

const ORDER: i32 = 1;

fn sent(test: &mut SagaTest) -> Vec<String> {
    test.take_sent().into_iter().map(|event| event.event_type).collect()
}

fn stuck_reason(test: &SagaTest) -> Option<&str> {
    test.progress(ORDER).unwrap().stuck_reason()
}

/// Returns a test whose instance is waiting for the reply to `card.charge`.
fn at_charge(saga: Saga) -> SagaTest {
    let mut test = SagaTest::new(saga);
    test.deliver(&placed(ORDER)).unwrap();
    test.reply(&StockReserved { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [ReserveStock::TYPE, Charge::TYPE]);
    test
}

fn at_ship(saga: Saga) -> SagaTest {
    let mut test = at_charge(saga);
    test.reply(&charged(ORDER)).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE]);
    test
}

#[test]
fn completed_saga_emits_its_final_event_and_drops_its_state() {
    let mut test = at_ship(saga());
    test.reply(&Shipped { order: ORDER }).unwrap();
    assert!(test.next_sent::<CheckoutCancelled>().is_err());
    assert_eq!(test.next_sent::<CheckoutCompleted>().unwrap().receipt.unwrap(), "secret receipt");
    test.advance(100 * HOUR).unwrap();
    test.deliver(&placed(ORDER)).unwrap();
    assert!(sent(&mut test).is_empty());
    let progress = test.progress(ORDER).unwrap();
    assert_eq!((progress.phase(), progress.state()), (Phase::Completed, None));
}

#[test]
fn failed_step_compensates_earlier_steps_in_reverse_order() {
    let mut test = at_ship(saga());
    test.reply(&Undeliverable { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [Refund::TYPE]);
    test.reply(&Refunded { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [ReleaseStock::TYPE]);
    test.reply(&StockReleased { order: ORDER }).unwrap();
    assert_eq!(test.next_sent::<CheckoutCancelled>().unwrap().reason, "step `ship` failed");
    assert_eq!(test.progress(ORDER).unwrap().phase(), Phase::Compensated);
}

#[test]
fn failed_step_is_not_compensated_itself() {
    let mut test = at_charge(saga());
    test.reply(&Declined { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [ReleaseStock::TYPE]);
    test.deliver(&placed(2)).unwrap();
    test.reply(&OutOfStock { order: 2 }).unwrap();
    assert_eq!(sent(&mut test), [ReserveStock::TYPE, CheckoutCancelled::TYPE]);
}

#[test]
fn timed_out_step_is_compensated_and_its_late_reply_is_unhandled() {
    let mut test = at_charge(saga());
    test.advance(HOUR / 2).unwrap();
    assert!(sent(&mut test).is_empty());
    test.advance(HOUR / 2).unwrap();
    assert_eq!(sent(&mut test), [Refund::TYPE]);
    let before = test.progress(ORDER).unwrap().clone();
    assert_eq!(before.cause(), Some(&Cause::TimedOut("charge".into())));
    assert_eq!(Checkout::load(&before.state().unwrap()).unwrap().receipt, None);
    test.reply(&charged(ORDER)).unwrap();
    let after = test.progress(ORDER).unwrap();
    assert_eq!((after.phase(), after.step(), after.state()), (before.phase(), before.step(), before.state()));
    let (unhandled, earlier) = after.history().split_last().unwrap();
    assert_eq!((earlier, after.commands()), (before.history(), before.commands()));
    assert!(unhandled.description().ends_with("late_reply"), "{unhandled:?}");
    assert!(sent(&mut test).is_empty());
}

#[test]
fn timed_out_irreversible_step_is_stuck_until_a_late_reply() {
    for is_success in [true, false] {
        let mut test = at_ship(saga());
        test.advance(100 * HOUR).unwrap();
        assert_eq!(stuck_reason(&test), Some("step `ship` timed out, and step `ship` cannot be compensated"));
        assert!(test.repair(ORDER, Repair::Abort).is_err());
        assert!(sent(&mut test).is_empty());
        if is_success {
            test.reply(&Shipped { order: ORDER }).unwrap();
        } else {
            test.reply(&Undeliverable { order: ORDER }).unwrap();
        }
        assert_eq!(sent(&mut test), [if is_success { CheckoutCompleted::TYPE } else { Refund::TYPE }]);
        assert_eq!(stuck_reason(&test), None);
    }
}

/// Any unused event types serve as the command and the replies of an additional step.
fn add_step(builder: SagaBuilder<Checkout, i32>) -> SagaBuilder<Checkout, i32> {
    builder
        .step("extra", HOUR, |state| Ship { order: state.order })
        .done_on(|event: &CheckoutCompleted| event.order)
        .failed_on(|event: &CheckoutCancelled| event.order)
}

#[test]
fn failure_after_an_irreversible_step_is_stuck_and_cannot_be_aborted() {
    let mut test = at_ship(add_step(builder()).read_only().build().unwrap());
    test.reply(&Shipped { order: ORDER }).unwrap();
    test.take_sent();
    test.reply(&CheckoutCancelled { order: ORDER, reason: String::new() }).unwrap();
    assert_eq!(stuck_reason(&test), Some("step `extra` failed, and step `ship` cannot be compensated"));
    let error = test.repair(ORDER, Repair::Abort).unwrap_err();
    assert_eq!(error.to_string(), "cannot abort the saga: step `ship` is irreversible");
    test.repair(ORDER, Repair::Resolve).unwrap();
    assert_eq!(sent(&mut test), [CheckoutCompleted::TYPE]);
}

#[test]
fn failed_or_timed_out_compensation_blocks_earlier_ones_until_it_succeeds() {
    for times_out in [false, true] {
        for repair in [None, Some(Repair::Retry), Some(Repair::Resolve)] {
            let mut test = at_ship(saga());
            test.reply(&Undeliverable { order: ORDER }).unwrap();
            if !times_out {
                test.reply(&RefundFailed { order: ORDER }).unwrap();
            }
            test.advance(100 * HOUR).unwrap();
            let ending = if times_out { "timed out" } else { "failed" };
            assert_eq!(stuck_reason(&test).unwrap(), format!("the compensation of step `charge` {ending}"));
            assert_eq!(sent(&mut test), [Refund::TYPE]);
            assert!(test.repair(ORDER, Repair::Abort).is_err());
            if let Some(repair) = repair {
                test.repair(ORDER, repair).unwrap();
                assert_eq!(stuck_reason(&test), None);
            }
            if repair == Some(Repair::Retry) {
                assert_eq!(sent(&mut test), [Refund::TYPE]);
            }
            test.reply(&Refunded { order: ORDER }).unwrap();
            assert_eq!(sent(&mut test), [ReleaseStock::TYPE]);
        }
    }
}

#[test]
fn running_saga_can_be_aborted_but_not_retried_or_resolved() {
    let mut test = at_charge(saga());
    assert!(test.repair(ORDER, Repair::Retry).is_err() && test.repair(ORDER, Repair::Resolve).is_err());
    test.repair(ORDER, Repair::Abort).unwrap();
    assert_eq!(sent(&mut test), [Refund::TYPE]);
    let progress = test.progress(ORDER).unwrap();
    assert_eq!(progress.cause(), Some(&Cause::Aborted("charge".into())));
    assert_eq!(progress.history().last().unwrap().description(), "abort applied");
}

/// Returns a saga that charges the card, after the steps that `prefix` adds.
fn charge_after(prefix: impl FnOnce(SagaBuilder<Checkout, i32>) -> SagaBuilder<Checkout, i32>) -> Saga {
    prefix(Saga::builder("checkout"))
        .starts_on(|event: PurchasePlaced| (event.order, event.into()))
        .step("charge", HOUR, |state| Charge { order: state.order, cents: state.cents })
        .done_on(|event: &Charged| event.order)
        .failed_on(|event: &Declined| event.order)
        .irreversible()
        .build()
        .unwrap()
}

fn reserve(builder: SagaBuilder<Checkout, i32>) -> SagaBuilder<Checkout, i32> {
    builder
        .step("reserve", HOUR, |state| ReserveStock { order: state.order, discs: 1 })
        .done_on(|event: &StockReserved| event.order)
        .compensate(HOUR, |state| ReleaseStock { order: state.order })
        .compensation_done_on(|event: &StockReleased| event.order)
}

#[test]
fn step_added_by_a_deployment_is_not_compensated_for_older_instances() {
    let mut test = SagaTest::new(charge_after(|builder| builder));
    test.deliver(&placed(ORDER)).unwrap();
    test.redeploy(charge_after(reserve));
    test.reply(&Declined { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [Charge::TYPE]);
    assert_eq!(test.progress(ORDER).unwrap().phase(), Phase::Compensated);
}

#[test]
fn disabled_step_is_compensated_only_for_instances_that_ran_it() {
    let mut test = at_charge(charge_after(reserve));
    test.redeploy(charge_after(|builder| builder));
    assert!(test.reply(&Declined { order: ORDER }).unwrap_err().to_string().contains("step `reserve`"));
    test.redeploy(charge_after(|builder| reserve(builder).disabled()));
    test.deliver(&placed(2)).unwrap();
    test.reply(&Declined { order: 2 }).unwrap();
    test.reply(&Declined { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [Charge::TYPE, ReleaseStock::TYPE]);
}

#[test]
fn read_only_step_is_skipped_during_compensation() {
    let mut test = SagaTest::new(charge_after(|builder| add_step(reserve(builder)).read_only()));
    test.deliver(&placed(ORDER)).unwrap();
    test.reply(&StockReserved { order: ORDER }).unwrap();
    test.advance(HOUR).unwrap();
    assert_eq!(sent(&mut test), [ReserveStock::TYPE, Ship::TYPE, ReleaseStock::TYPE]);
}

#[test]
fn deployment_cannot_drop_the_compensation_of_a_running_instance() {
    let mut test = at_charge(charge_after(reserve));
    test.redeploy(charge_after(|builder| {
        builder
            .step("reserve", HOUR, |state| ReserveStock { order: state.order, discs: 1 })
            .done_on(|event: &StockReserved| event.order)
            .read_only()
    }));
    assert!(test.reply(&Declined { order: ORDER }).unwrap_err().to_string().contains("step `reserve`"));
}

#[test]
fn success_of_any_attempt_counts_but_failure_only_of_the_last() {
    let mut test = at_ship(saga());
    test.advance(HOUR).unwrap();
    let first = test.progress(ORDER).unwrap().commands()[0];
    test.repair(ORDER, Repair::Retry).unwrap();
    test.reply_to(first, &Undeliverable { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [Ship::TYPE]);
    test.reply_to(first, &Shipped { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [CheckoutCompleted::TYPE]);
}

#[test]
fn reply_caused_by_an_earlier_step_is_not_accepted() {
    let mut test = SagaTest::new(saga());
    test.deliver(&placed(ORDER)).unwrap();
    let reserve = test.take_sent()[0].context.event_id;
    test.reply_to(reserve, &StockReserved { order: ORDER }).unwrap();
    for _ in 0..20 {
        test.reply_to(reserve, &charged(ORDER)).unwrap();
    }
    assert_eq!(sent(&mut test), [Charge::TYPE]);
    assert_eq!(test.progress(ORDER).unwrap().history().len(), 2 + 16);
}

#[test]
fn reply_without_its_command_makes_the_instance_stuck_at_the_deadline() {
    for is_early in [false, true] {
        for (repair, next) in
            [(Repair::Resolve, Ship::TYPE), (Repair::Abort, Refund::TYPE), (Repair::Retry, Charge::TYPE)]
        {
            let mut test = SagaTest::new(saga());
            test.deliver(&placed(ORDER)).unwrap();
            if is_early {
                test.deliver(&charged(ORDER)).unwrap();
            }
            test.reply(&StockReserved { order: ORDER }).unwrap();
            if !is_early {
                // The result must not depend on room in the history.
                for _ in 0..20 {
                    test.reply(&StockReserved { order: ORDER }).unwrap();
                }
                test.deliver(&charged(ORDER)).unwrap();
            }
            assert_eq!(stuck_reason(&test), None);
            test.advance(100 * HOUR).unwrap();
            assert!(stuck_reason(&test).unwrap().contains("`in_reply_to`"));
            assert_eq!(sent(&mut test), [ReserveStock::TYPE, Charge::TYPE]);
            test.repair(ORDER, repair).unwrap();
            assert_eq!(sent(&mut test), [next]);
        }
    }
}

#[test]
fn unrelated_reply_does_not_affect_the_next_step() {
    let mut test = SagaTest::new(saga());
    test.deliver(&placed(ORDER)).unwrap();
    test.deliver(&StockReserved { order: ORDER }).unwrap();
    test.reply(&StockReserved { order: ORDER }).unwrap();
    test.advance(HOUR).unwrap();
    assert_eq!(sent(&mut test), [ReserveStock::TYPE, Charge::TYPE, Refund::TYPE]);
}

#[test]
fn missing_command_is_explained_by_an_unlinked_reply() {
    let mut test = at_charge(saga());
    let has_hint = |test: &mut SagaTest| test.next_sent::<Refund>().unwrap_err().to_string().contains("use `reply`");
    assert!(!has_hint(&mut test));
    test.deliver(&charged(ORDER)).unwrap();
    assert!(has_hint(&mut test));
    test.reply(&charged(ORDER)).unwrap();
    assert!(!has_hint(&mut test));
}

#[test]
fn reply_requires_a_command_that_was_sent() {
    let mut test = at_charge(saga());
    assert!(test.reply(&placed(2)).unwrap_err().to_string().contains("use `deliver`"));
    for result in [test.reply(&Shipped { order: ORDER }), test.reply(&charged(2))] {
        assert!(result.unwrap_err().to_string().contains("has not sent its command"));
    }
}

#[test]
fn renamed_step_is_run_and_compensated_for_older_instances() {
    let mut test = SagaTest::new(charge_after(reserve));
    test.deliver(&placed(ORDER)).unwrap();
    test.redeploy(charge_after(|builder| {
        builder
            .step("hold", HOUR, |state| ReserveStock { order: state.order, discs: 1 })
            .stored_as("reserve")
            .done_on(|event: &StockReserved| event.order)
            .compensate(HOUR, |state| ReleaseStock { order: state.order })
            .compensation_done_on(|event: &StockReleased| event.order)
    }));
    test.reply(&StockReserved { order: ORDER }).unwrap();
    test.reply(&Declined { order: ORDER }).unwrap();
    test.reply(&StockReleased { order: ORDER }).unwrap();
    assert_eq!(sent(&mut test), [ReserveStock::TYPE, Charge::TYPE, ReleaseStock::TYPE]);
    assert_eq!(test.progress(ORDER).unwrap().phase(), Phase::Compensated);
}
