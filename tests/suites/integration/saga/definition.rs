//! Validation of definitions.

use std::time::Duration;

use checkout::{events::*, shop::Checkout};
use expect_test::expect;
use outbox_runtime::saga::{Saga, SagaBuilder};
use outbox_test_support::saga::HOUR;

type Builder = SagaBuilder<Checkout, i32>;

fn started(name: &'static str) -> Builder {
    Saga::builder(name).starts_on(|event: PurchasePlaced| (event.order, event.into()))
}

fn ship(builder: Builder, name: &'static str, timeout: Duration) -> Builder {
    builder.step(name, timeout, |state| Ship { order: state.order }).done_on(|event: &Shipped| event.order)
}

fn charge(builder: Builder, name: &'static str) -> Builder {
    builder.step(name, HOUR, |state| Charge { order: state.order, cents: 1 })
}

#[test]
fn invalid_definition_names_the_step() {
    let shipped = || ship(started("test"), "ship", HOUR).irreversible();
    let charged = |builder| charge(builder, "charge").done_on(|event: &Charged| event.order);
    let refund = |builder: Builder, timeout| builder.compensate(timeout, |state| Refund { order: state.order });
    let refunded = |builder, timeout| refund(builder, timeout).compensation_done_on(|event: &Refunded| event.order);
    let waiting = |timeout| started("test").wait_for("pay", timeout, |event: &Charged| event.order).read_only();
    let mistakes = [
        ship(started("a/b"), "ship", HOUR).irreversible(),
        ship(started("order"), "ship", HOUR).irreversible(),
        ship(Saga::builder("test"), "ship", HOUR).irreversible(),
        started("test"),
        shipped().disabled(),
        shipped().retention(Duration::ZERO),
        started("test").done_on(|event: &Shipped| event.order),
        ship(started("test"), "ship it", HOUR).irreversible(),
        ship(started("test"), "ship", Duration::ZERO).irreversible(),
        ship(started("test"), "ship", HOUR),
        shipped().read_only(),
        ship(shipped(), "again", HOUR).irreversible(),
        shipped().failed_on(|event: &PurchasePlaced| event.order),
        charge(shipped(), "ship").irreversible(),
        charge(shipped(), "charge").irreversible(),
        refund(charged(started("test")), HOUR),
        refunded(charged(started("test")), Duration::ZERO),
        refunded(charged(shipped()), HOUR),
        shipped().failed_on(|event: &Ship| event.order),
        refunded(charged(started("test")), HOUR).failed_on(|event: &Declined| event.order),
        charged(started("test")).compensation_failed_on(|event: &RefundFailed| event.order),
        charged(shipped()).stored_as("ship").irreversible(),
        shipped().stored_as("send").stored_as("post"),
        waiting(Duration::ZERO),
        waiting(HOUR).buffer_timeout(Duration::ZERO),
        waiting(HOUR),
        waiting(HOUR).ignore_unused::<Charged>().ignore_unused::<Charged>(),
        waiting(HOUR).on_unused(|event: Charged, _| event),
        shipped().ignore_unused::<Shipped>(),
    ];
    expect![[r"
        invalid saga `a/b`: the name must have 1 to 64 ASCII letters, digits, `.`, `_` or `-`
        invalid saga `order`: an aggregate has the same name; choose another name
        invalid saga `test`: there is no start event; call `starts_on`
        invalid saga `test`: there is no enabled step; call `step`
        invalid saga `test`: there is no enabled step; call `step`
        invalid saga `test`: `retention` must be greater than zero
        invalid saga `test`: call `step` before declaring its replies or options
        invalid saga `test` at step `ship it`: the name must have 1 to 64 ASCII letters, digits, `.`, `_` or `-`
        invalid saga `test` at step `ship`: the timeout must be greater than zero
        invalid saga `test` at step `ship`: call `compensate`, `irreversible` or `read_only`
        invalid saga `test` at step `ship`: use only one of `compensate`, `irreversible` and `read_only`
        invalid saga `test` at step `again`: `parcel.sent` is already a start event or a reply; use a separate event type
        invalid saga `test` at step `ship`: `purchase.placed` is already a start event or a reply; use a separate event type
        invalid saga `test` at step `ship`: another step has the same name
        invalid saga `test` at step `charge`: there is no success reply; call `done_on` after `step`
        invalid saga `test` at step `charge`: the compensation has no success reply; call `compensation_done_on`
        invalid saga `test` at step `charge`: the timeout of the compensation must be greater than zero
        invalid saga `test` at step `charge`: the compensation can never run, because an earlier step is irreversible; reorder the steps
        invalid saga `test` at step `ship`: a command is also a start event or a reply; use a separate event type
        invalid saga `test` at step `charge`: a reply to the step follows `compensate`; move it up, or use `compensation_done_on` or `compensation_failed_on`
        invalid saga `test` at step `charge`: call `compensate` before declaring its replies
        invalid saga `test` at step `charge`: another step has the same name
        invalid saga `test` at step `ship`: call `stored_as` only once, with the original name
        invalid saga `test` at step `pay`: the timeout must be greater than zero
        invalid saga `test`: `buffer_timeout` must be greater than zero
        invalid saga `test`: `card.charge_succeeded` may arrive when no step can use it; call `on_unused` to undo it, or `ignore_unused`
        invalid saga `test`: call `on_unused` or `ignore_unused` only once for `card.charge_succeeded`
        invalid saga `test`: `on_unused` emits `card.charge_succeeded`, which the saga reads; use a separate event type
        invalid saga `test`: `parcel.sent` is not an outside event, so it cannot be unused; call `wait_for`
    "]].assert_eq(&mistakes.map(|builder| format!("{}\n", builder.build().unwrap_err())).concat());
}
