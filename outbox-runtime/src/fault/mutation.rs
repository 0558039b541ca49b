//! Lets a simulation enable a deliberate bug, to show that its checks can fail.
//!
//! A bug is either in the simulation's own code, or in `tests/data/mutations.patch`. Only `tests/run mutations` applies
//! that patch, to a copy of the sources.

use std::cell::Cell;

thread_local! {
    /// The name of the enabled bug. Unit tests share a process, so each thread has its own.
    pub(crate) static MUTATION: Cell<Option<&'static str>> = const { Cell::new(None) };
}

pub(crate) fn is_mutated(name: &str) -> bool {
    MUTATION.get() == Some(name)
}
