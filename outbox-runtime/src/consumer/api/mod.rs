//! The types that applications use to configure, handle, observe and stop a consumer. Start with `builder`.

pub(crate) mod builder;
pub(crate) mod config;
pub(crate) mod control;
pub(crate) mod delivery;
pub(crate) mod error;
pub(crate) mod handler;
pub(crate) mod index;
pub(crate) mod key;
pub(crate) mod retention;
pub(crate) mod settings;
pub(crate) mod status;
