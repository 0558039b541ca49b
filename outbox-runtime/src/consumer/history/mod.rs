//! Reads earlier events from the logs. Start with `catch_up`.

pub(crate) mod catch_up;
pub(crate) mod logs;
pub(crate) mod pages;
pub(crate) mod unlinked;
