//! The work that only projections have: stops and the record of their progress.

pub(crate) mod progress;
pub(crate) mod stop;
