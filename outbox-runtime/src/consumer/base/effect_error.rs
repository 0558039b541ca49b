//! Errors from external calls.

use std::fmt;

use crate::{
    event::{BoxError, excerpt},
    telemetry::chain,
};

/// An error returned by an external call.
///
/// Converting an error with `?` or `.into()` means that the call's **outcome is unknown**. Use [`CallError::rejected`]
/// if the call certainly had no effect.
///
/// ```
/// use outbox_runtime::consumer::effects::CallError;
///
/// fn check_status(status: u16) -> Result<(), CallError> {
///     match status {
///         200..300 => Ok(()),
///         402 | 422 => Err(CallError::rejected("declined")),
///         other => Err(format!("status {other}").into()),
///     }
/// }
/// assert!(check_status(402).is_err_and(|error| error.is_rejection()));
/// assert!(check_status(503).is_err_and(|error| !error.is_rejection()));
/// ```
// Implementing `std::error::Error` would conflict with the blanket `From` implementation.
#[derive(Debug)]
pub struct CallError {
    source: BoxError,
    is_rejection: bool,
}

impl CallError {
    /// Creates an error for a call that certainly had no effect.
    pub fn rejected(error: impl Into<BoxError>) -> Self {
        Self { source: error.into(), is_rejection: true }
    }

    /// Returns whether the call certainly had no effect.
    pub fn is_rejection(&self) -> bool {
        self.is_rejection
    }

    pub(crate) fn describe(&self) -> String {
        chain(&*self.source)
    }

    pub(crate) fn into_source(self) -> BoxError {
        self.source
    }
}

impl<E: Into<BoxError>> From<E> for CallError {
    fn from(error: E) -> Self {
        Self { source: error.into(), is_rejection: false }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.source, f)
    }
}

/// An error from a step of [`Effects`](crate::consumer::effects::Effects).
///
/// If the effects closure returns it, the event is parked and retried according to the consumer's
/// [`RetryPolicy`](crate::RetryPolicy), unless the call's error is [`permanent`](crate::consumer::permanent).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EffectError {
    /// The call had no effect. The next attempt repeats it with the same key.
    #[error("step `{step}` was rejected and had no effect")]
    #[non_exhaustive]
    Rejected {
        /// The name of the step.
        step: String,
        /// The error returned by the call.
        #[source]
        source: BoxError,
    },
    /// The call may have taken effect. Any further attempt repeats it with the same key, or queries its status first.
    #[error("outcome of step `{step}` is unknown")]
    #[non_exhaustive]
    Unknown {
        /// The name of the step.
        step: String,
        /// The error returned by the call, or a timeout.
        #[source]
        source: BoxError,
    },
    /// The call succeeded and is not repeated, but its response could not be serialized, was rejected by the database
    /// or exceeded [`MAX_EFFECT_RESPONSE`](crate::consumer::effects::MAX_EFFECT_RESPONSE). Retrying does not recover
    /// the response. A response can also have been [erased](crate::event::Erased). Continue without the response.
    #[error("step `{step}` succeeded and will not be repeated, but its response was not stored: {reason}")]
    #[non_exhaustive]
    ResponseNotStored {
        /// The name of the step.
        step: String,
        /// Why the response was discarded.
        reason: String,
    },
    /// The call succeeded and is not repeated, but its response cannot be deserialized as the requested type. Fix the
    /// type.
    #[error("step `{step}` succeeded and will not be repeated, but its response does not match the requested type")]
    #[non_exhaustive]
    InvalidResponse {
        /// The name of the step.
        step: String,
        /// The deserialization error.
        #[source]
        source: serde_json::Error,
    },
    /// The step's name is malformed or was already used for this event. Use a unique name of 1 to 64 ASCII letters,
    /// digits, `-`, `_`, `.` or `:`.
    #[error("invalid step name `{}`: {reason}", excerpt(.step))]
    #[non_exhaustive]
    InvalidName {
        /// The name of the step.
        step: String,
        /// The rule that the name violates.
        reason: &'static str,
    },
    /// Another instance is making the call, or the journal could not be accessed. The consumer ignores the closure's
    /// result and processes the event again without counting an attempt. Return this error from the closure.
    #[error("step `{step}` was interrupted; the event will be retried")]
    #[non_exhaustive]
    Interrupted {
        /// The name of the step.
        step: String,
    },
}
