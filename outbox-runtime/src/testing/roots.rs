//! Creates roots for tests that have no database.

use crate::aggregate::{Aggregate, Draft, adopt};

/// Returns `root` as if an earlier transaction had loaded it, without its unsaved events and timers.
///
/// The root holds no lock. Saving it fails unless the table has its version or, without a version column, its values.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {
/// let mut order = outbox_runtime::testing::loaded(Order::place(4_200));
/// order.raise(100);
/// outbox_runtime::assert_emitted!(order, [order::OrderRaised { by_cents: 100 }]);
/// # }
/// ```
pub fn loaded<A: Aggregate>(mut root: A) -> A {
    root.__parts_mut().1.clear();
    adopt(root.__parts().0.clone(), root.__children(), None)
}

/// Returns a new root with the children, events and timers of `draft`, as if the database had completed it to `row`.
///
/// Builds the events of [`Draft::emit_with`], so that [`assert_emitted!`](crate::assert_emitted) can compare them.
pub fn preview<A: Aggregate>(draft: Draft<A>, row: A::Model) -> A {
    draft.into_root(row)
}
