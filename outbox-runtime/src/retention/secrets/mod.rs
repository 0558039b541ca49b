//! Clears [secret fields](crate::event::secret) from the log, once the consumers have them or after a week.

mod recipients;
mod sweeper;

pub(crate) use recipients::{Inboxes, Recipients};
pub(crate) use sweeper::{MAX_AGE, Sweeper};
