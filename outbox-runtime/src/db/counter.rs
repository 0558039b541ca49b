//! A counter of the guards that are alive.

use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Counter(Arc<()>);

impl Counter {
    pub(super) fn enter(&self) -> CountGuard {
        CountGuard { _token: Arc::clone(&self.0) }
    }

    pub(super) fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[derive(Debug)]
#[must_use]
pub(crate) struct CountGuard {
    _token: Arc<()>,
}
