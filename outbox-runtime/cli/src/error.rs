//! Command errors and exit codes.

use outbox_runtime::BoxError;
pub(super) use outbox_runtime::admin::unstable::error_chain;

pub(super) const EXIT_FAILURE: u8 = 1;
pub(super) const EXIT_USAGE: u8 = 2;
pub(super) const EXIT_PROBLEMS_FOUND: u8 = 3;
pub(super) const EXIT_NOT_CONFIRMED: u8 = 4;
pub(super) const EXIT_UNKNOWN: u8 = 5;

/// The reason a command failed. Does not implement [`Error`], which would conflict with the blanket conversion.
#[derive(Debug)]
pub(super) enum CliError {
    Usage(String),
    NotConfirmed(String),
    Failed(BoxError),
}

impl CliError {
    pub(super) fn message(&self) -> String {
        match self {
            Self::Usage(message) | Self::NotConfirmed(message) => message.clone(),
            Self::Failed(error) => error_chain(&**error),
        }
    }
}

impl<E: Into<BoxError>> From<E> for CliError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
