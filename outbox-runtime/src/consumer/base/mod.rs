//! The configuration, errors, status and other types that all layers share. Start with `types`.

pub(crate) mod arrival;
pub(crate) mod calls;
pub(crate) mod config;
pub(crate) mod default_batches;
pub(crate) mod delivery;
pub(crate) mod effect_error;
pub(crate) mod error;
pub(crate) mod key;
pub(crate) mod memory;
pub(crate) mod outcome;
#[cfg(feature = "testing")]
pub(crate) mod probe;
pub(crate) mod retention;
pub(crate) mod saga;
#[cfg(feature = "testing")]
pub(crate) mod sent;
pub(crate) mod status;
pub(crate) mod suspects;
pub(crate) mod types;
