//! Runs an instance one transaction at a time, for `TestService`. Start with `stepper`.

pub(crate) mod stepper;
pub(crate) mod waits;
