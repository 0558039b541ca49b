//! The transactions that apply or park an event. Start with `processor`.

mod batch_attempt;
mod batch_call;
mod batchable;
pub(crate) mod batching;
pub(crate) mod bulk;
pub(crate) mod burst;
pub(crate) mod dispatch;
mod eligibility;
pub(crate) mod erasure;
pub(crate) mod first_sequence;
pub(crate) mod gate;
mod give_up;
pub(crate) mod handler;
pub(crate) mod inbox;
pub(crate) mod index;
pub(crate) mod isolation;
pub(crate) mod middleware;
pub(crate) mod payload;
pub(crate) mod processor;
pub(crate) mod refill;
pub(crate) mod sender;
mod supersession;
pub(crate) mod timeout;
pub(crate) mod watchdog;
