//! The transactions that apply or park an event. Start with `processor`.

pub(crate) mod arrival;
pub(crate) mod erasure;
pub(crate) mod first_sequence;
pub(crate) mod inbox;
pub(crate) mod processor;
pub(crate) mod retry;
pub(crate) mod saga;
pub(crate) mod timeout;
pub(crate) mod types;
pub(crate) mod watchdog;
