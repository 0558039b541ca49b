//! Functions that run on a schedule. Add one with [`ServiceBuilder::job`](crate::ServiceBuilder::job).
//!
//! A job is a [recurring event](crate::ServiceBuilder::recurring) of a built-in type, whose
//! [effect](crate::consumer::effects::Effects::at_least_once) calls the function. All jobs share the consumer
//! `outbox.jobs`, so a further one adds no subscription or heartbeat.

#[cfg(feature = "cron")]
mod calendar;
mod declaration;
mod schedule;

#[cfg(feature = "cron")]
pub use calendar::CronError;
pub use declaration::Run;
pub(crate) use declaration::{Function, Job, assemble};
#[cfg(feature = "cron")]
pub use schedule::cron;
pub use schedule::{Schedule, every};
