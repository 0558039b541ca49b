//! What a call may come to.

use std::fmt;

use crate::event::BoxError;

/// What a call returns when it brings no response: by `?` or `.into()` any error, which means that **it is not known**
/// whether the call took place; by [`CallError::refused`] that it did not.
///
/// ```
/// use outbox_runtime::CallError;
///
/// fn judge(status: u16) -> Result<(), CallError> {
///     match status {
///         200..300 => Ok(()),
///         // The gateway has understood the order and will not follow it.
///         402 | 422 => Err(CallError::refused("declined")),
///         other => Err(format!("status {other}"))?,
///     }
/// }
/// assert!(judge(402).is_err_and(|error| error.is_refusal()));
/// assert!(judge(503).is_err_and(|error| !error.is_refusal()));
/// ```
// No `std::error::Error`, as `HandlerError`: `?` takes all that are.
pub struct CallError {
    pub(super) source: BoxError,
    is_refusal: bool,
}

impl CallError {
    /// The destination has said no: nothing took place, for certain.
    pub fn refused(error: impl Into<BoxError>) -> Self {
        Self { source: error.into(), is_refusal: true }
    }

    /// Nothing took place.
    pub fn is_refusal(&self) -> bool {
        self.is_refusal
    }
}

impl<E: Into<BoxError>> From<E> for CallError {
    fn from(error: E) -> Self {
        Self { source: error.into(), is_refusal: false }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.source.fmt(f)
    }
}

impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallError").field("source", &self.source).field("is_refusal", &self.is_refusal).finish()
    }
}

/// Why a step of [`Effects`](crate::Effects) has no response. Returned from the closure by `?`, it makes the attempt at the
/// event fail: the event is parked and tried again later, by the consumer's [`RetryPolicy`](crate::RetryPolicy).
///
/// ```
/// use outbox_runtime::EffectError;
///
/// fn can_do_without(error: &EffectError) -> bool {
///     matches!(error, EffectError::NotKept { .. }) // it took place, and that is all that matters
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EffectError {
    /// The destination has refused it: nothing took place. At the next attempt it is called again, with the same key.
    #[error("`{step}` was refused, so it did not take place")]
    Refused {
        /// The step.
        step: String,
        /// What the call has returned.
        #[source]
        source: BoxError,
    },
    /// No answer has come, or none that says whether it took place. At the next attempt it is called again, with the same
    /// key, or the destination is asked first.
    #[error("no answer says whether `{step}` took place: it is looked into at the next attempt")]
    Unknown {
        /// The step.
        step: String,
        /// What the call has returned, or that the time was over.
        #[source]
        source: BoxError,
    },
    /// It has succeeded and is not repeated, but its response is lost: longer than [`MAX_RESPONSE`](crate::MAX_RESPONSE), or
    /// no JSON. Go on without it, and return less from the call from now on.
    #[error("`{step}` has succeeded and is not repeated, but its response was not kept: {why}")]
    NotKept {
        /// The step.
        step: String,
        /// Why not.
        why: String,
    },
    /// It has succeeded and is not repeated, but its response cannot be read as the type that is asked for.
    #[error("`{step}` has succeeded and is not repeated, but its response does not fit the type asked for")]
    Response {
        /// The step.
        step: String,
        /// What serde found.
        #[source]
        source: serde_json::Error,
    },
    /// A name that cannot be used.
    #[error("`{step}` is no name for a step: {why}")]
    Name {
        /// The name.
        step: String,
        /// What it must be.
        why: &'static str,
    },
    /// Nothing was called: another run is making this call, or the database is away. The consumer looks at the event again by
    /// itself, whatever the closure returns; no attempt is counted.
    #[error("`{step}` has to wait: the event is looked at again")]
    Interrupted {
        /// The step.
        step: String,
    },
}
