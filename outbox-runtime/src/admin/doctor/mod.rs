//! Diagnoses problems with the database, relays and consumers, and suggests remedies.

mod alert;
mod consumers;
mod finding;
mod jobs;
mod log;
mod new_handlers;
mod privileges;
mod projections;
mod publishing;
mod run;
mod sagas;
mod secrets;
mod settings;
mod status;
mod subscriptions;
mod tables;

pub use finding::{Finding, Severity};
pub use run::{examine, examine_quickly};
#[cfg(feature = "metrics")]
pub(super) use status::check_status;
