//! The outbox tables and their statements. Models `outbox-runtime/src/store/outbox`.

mod holds;
mod lanes;
mod pending;

pub(crate) use holds::{Hold, HoldState};
pub(crate) use lanes::{Claim, Lane};
pub(crate) use pending::{Positions, Rows, ScanResult, Tables};
