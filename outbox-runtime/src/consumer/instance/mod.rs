//! One instance without its handlers: its startup, its heartbeat and its retries. Start with `shared`.

pub(crate) mod heartbeat;
pub(crate) mod presence;
pub(crate) mod retry;
pub(crate) mod shared;
pub(crate) mod startup;
