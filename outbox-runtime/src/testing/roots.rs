//! Creates roots for tests that have no database.

use std::cell::Cell;

use crate::aggregate::{self, Aggregate, SaveError};

thread_local! {
    /// The last key that was generated for a root.
    static LAST_KEY: Cell<i128> = const { Cell::new(0) };
}

/// Returns `root` as if it had been saved and loaded again, without its events and timers.
///
/// New children get distinct keys, their foreign keys and their order columns, and each list has the order of a load. A
/// root's generated key counts from 1 in each thread. Of the other `generated` columns, chrono's types get
/// [`now`](crate::now), UUIDs get a new value, numbers become 0 and text becomes empty. No hook runs, and the version is
/// unchanged. Transient fields start as `Default` again.
///
/// The root holds no lock. Saving it fails unless the table has its version or, without a version column, its values.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # fn main() -> anyhow::Result<()> {
/// let mut order = outbox_runtime::testing::loaded(Order::place(4_200))?;
/// order.raise(100);
/// outbox_runtime::assert_emitted!(order, [order::OrderRaised { by_cents: 100 }]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Fails like a save if the rows are invalid, for example if two children have one key or a placeholder was copied.
pub fn loaded<A: Aggregate>(root: A) -> Result<A, SaveError> {
    let mut root = refresh(root, true)?;
    let (model, state) = root.__parts_mut();
    state.clear();
    let mut loaded = A::__new(model.clone(), std::mem::take(state));
    loaded.__set_children(&root.__children());
    Ok(loaded)
}

/// Like [`loaded`], but keeps the events, timers and transient fields. Runs the closures of `emit_with` and
/// `schedule_timer_with`, so that [`assert_emitted!`](crate::assert_emitted) can compare their events.
///
/// # Errors
///
/// Fails like [`loaded`], and with [`SaveError::Refused`] if a new row has a value for a `generated` column.
pub fn preview<A: Aggregate>(root: A) -> Result<A, SaveError> {
    refresh(root, false)
}

fn refresh<A: Aggregate>(mut root: A, is_stored: bool) -> Result<A, SaveError> {
    let mut last_key = LAST_KEY.get();
    aggregate::preview(&mut root, is_stored, &mut last_key)?;
    LAST_KEY.set(last_key);
    Ok(root)
}
