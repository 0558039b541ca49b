//! Finds and quarantines an event that kills its process. Start with `isolation`.

pub(crate) mod gate;
pub(crate) mod isolation;
pub(crate) mod suspects;
