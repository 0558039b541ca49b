//! The work that only projections have: rebuilds, stops and the record of their progress.

pub(crate) mod progress;
pub(crate) mod rebuild;
pub(crate) mod stop;
