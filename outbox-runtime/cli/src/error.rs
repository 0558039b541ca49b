//! Command errors and exit codes.

use std::error::Error;

use outbox_runtime::BoxError;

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

/// Formats an error followed by its causes.
pub(super) fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        // Some errors already include their cause.
        if !text.ends_with(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        source = cause.source();
    }
    text
}
