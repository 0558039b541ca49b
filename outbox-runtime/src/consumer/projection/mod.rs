//! The work that only projections have: halts and the record of their progress.

pub(crate) mod halt;
pub(crate) mod progress;
