//! Effects outside of the database: calls that cannot join a transaction, such as payments and e-mails.
//!
//! They are made with no transaction open, once it is known that the event's turn has come: the transaction that would apply
//! it is undone, the calls are made, and it begins anew with their responses. What has become of each call is written at
//! once, in a row of its own, so that no crash repeats one that has succeeded.

mod calls;
mod error;
mod pass;
mod step;

pub use calls::Calls;
pub(super) use calls::Needs;
pub use error::{CallError, EffectError};
pub(super) use pass::{Pass, Upcoming};
pub(super) use step::read;
pub use step::{Effects, MAX_RESPONSE};
