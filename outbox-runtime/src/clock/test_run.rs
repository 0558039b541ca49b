//! The current run of an exploration. Like the clock, it belongs to a Tokio runtime, so spawned tasks can reach it.

use std::{
    any::{Any, TypeId},
    collections::{HashMap, hash_map::Entry},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

use tokio::runtime::{Handle, Id};

/// One value per type, so that each layer defines its own state.
type States = HashMap<TypeId, Box<dyn Any + Send>>;

static RUNS: OnceLock<Mutex<HashMap<Id, States>>> = OnceLock::new();

fn runs() -> MutexGuard<'static, HashMap<Id, States>> {
    RUNS.get_or_init(Mutex::default).lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls `access` with the run's `T`, which starts as the default. Returns `None` outside an exploration.
///
/// `access` runs under a lock, so it must call neither this function nor the application's code.
pub(crate) fn with<T: Any + Default + Send, R>(access: impl FnOnce(&mut T) -> R) -> Option<R> {
    // A process that has never had a run takes no lock.
    RUNS.get()?;
    let runtime = Handle::try_current().ok()?.id();
    let mut runs = runs();
    let state = runs.get_mut(&runtime)?.entry(TypeId::of::<T>()).or_insert_with(|| Box::new(T::default()));
    state.downcast_mut().map(access)
}

/// Keeps the state of one seed until it is dropped.
#[must_use]
pub(crate) struct TestRun(Id);

impl TestRun {
    /// Returns `None` if the runtime already has a run.
    pub(crate) fn begin() -> Option<Self> {
        let runtime = Handle::current().id();
        let mut runs = runs();
        let Entry::Vacant(entry) = runs.entry(runtime) else { return None };
        entry.insert(States::new());
        Some(Self(runtime))
    }
}

impl Drop for TestRun {
    fn drop(&mut self) {
        // The destructors run after the lock is released.
        let _states = runs().remove(&self.0);
    }
}
