//! The work that only projections have: rebuilds, stops, external indexes and the record of their progress.

pub(crate) mod indexer;
pub(crate) mod progress;
pub(crate) mod rebuild;
pub(crate) mod stop;
