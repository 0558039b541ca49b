//! Errors from consumers and their handlers.

use std::{cell::Cell, error::Error, fmt, iter::successors, time::Duration};

use sea_orm::TransactionError;

use crate::{
    db::{StoreError, is_permission_denied},
    event::{BoxError, UpcasterError},
    transport::SourceError,
};

/// A permanent error that ended a [`Consumer`](crate::Consumer). Temporary errors are retried instead.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The consumer's tables cannot be read or written at startup, or have an incompatible revision.
    #[error("failed to access the inbox tables{}", remedy(.0))]
    Tables(#[source] StoreError),
    /// The consumer has a saga, but the outbox tables that store its commands are unusable at startup. Migrate both
    /// sets of tables, and grant the role `outbox_writer`.
    #[error("failed to access the outbox tables, which sagas require{}", remedy(.0))]
    SagaOutbox(#[source] StoreError),
    /// The connection pool was closed. Unfinished deliveries were not acknowledged.
    #[error("the consumer's connection pool was closed; stop the consumer before closing the pool")]
    Closed(#[source] StoreError),
    /// The configuration is invalid. The source was not read.
    #[error("invalid consumer configuration: {0}")]
    InvalidConfig(String),
    /// A handled event has a missing or duplicate upcaster. The source was not read.
    #[error(transparent)]
    Upcaster(#[from] UpcasterError),
    /// The source failed permanently. Fix the cause and restart the consumer.
    #[error("failed to read from the event source")]
    Source(#[from] SourceError),
    /// The source closed before shutdown was requested. If it is a channel, keep its sender alive.
    #[error("the event source closed unexpectedly")]
    SourceClosed,
    /// The consumer's task panicked outside its handlers, or the Tokio runtime is shutting down.
    #[error("the consumer task panicked or was cancelled")]
    Ended(#[source] tokio::task::JoinError),
}

impl ConsumerError {
    pub(crate) fn lacks_feed_order(cause: &str) -> Self {
        Self::InvalidConfig(format!(
            "a projection cannot keep the order between aggregates with {cause}; if its handlers do not need that \
             order, call `order_by_aggregate`"
        ))
    }

    /// Consumers with one name share an inbox, so each event would reach the handlers of only one of them.
    pub(crate) fn repeated_name(name: &str) -> Self {
        Self::InvalidConfig(format!("consumer `{name}` was added twice; rename one, or combine their handlers"))
    }
}

/// Suggests migrating unless the cause names its own remedy.
fn remedy(error: &StoreError) -> &'static str {
    if matches!(error, StoreError::SchemaVersion { .. } | StoreError::Tables { .. } | StoreError::Setting { .. })
        || error.database_error().is_some_and(is_permission_denied)
    {
        ""
    } else {
        "; call `outbox_runtime::migrate` at startup, or on PostgreSQL check the connection's `search_path`"
    }
}

/// An error returned by a handler. This is [`anyhow::Error`], so a handler can return `anyhow::Result<()>`.
///
/// Errors convert into it with `?`. Use `HandlerError::msg` for a string and `HandlerError::from_boxed` for a
/// [`BoxError`].
///
/// The consumer rolls back the handler's changes and parks the event with the error message. It retries the event later
/// unless the error is [`permanent`]. An [`unavailable`] error uses up no attempt.
// A generic error type could not be inferred for a closure that ends in `Ok(())`. With the trait object lifetime of
// `BoxError` in a closure's output, the compiler cannot prove that the consumer's future is `Send`.
pub type HandlerError = anyhow::Error;

/// Marks an error or message as permanent, so that the consumer quarantines the event instead of retrying it.
///
/// This works in handlers, effects closures and their calls. The result stays permanent if you add context
/// to it, make it the source of another error, or use it as context, as in `.context(permanent(…))`.
///
/// ```
/// use outbox_runtime::consumer::permanent;
///
/// fn parse_amount(text: &str) -> anyhow::Result<i64> {
///     let cents = text.parse::<i64>().map_err(permanent)?;
///     if cents < 0 {
///         return Err(permanent("amount is negative"));
///     }
///     Ok(cents)
/// }
/// assert_eq!(format!("{:#}", parse_amount("-1").unwrap_err()), "permanent error: amount is negative");
/// ```
#[must_use]
#[doc(alias("non-retryable", "fatal", "dead letter"))]
pub fn permanent(error: impl Into<BoxError>) -> HandlerError {
    // Transparent wrappers hide the type of the outermost error, but not of its source. The context makes the marker a
    // source.
    HandlerError::new(Permanent(error.into())).context("permanent error")
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Permanent(BoxError);

pub(crate) fn is_permanent(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(<dyn Error>::is::<Permanent>)
}

/// Marks an error or message as the outage of a dependency, such as an external API.
///
/// The consumer parks the event and retries it without counting attempts, so an outage of any length quarantines
/// nothing. The delay grows with the time that the event has been parked, up to 30 seconds and within the bounds of the
/// [`RetryPolicy`](crate::RetryPolicy). Later events of its aggregate wait, unless the consumer is unordered.
///
/// Other aggregates continue, and each gets its first attempt. In each instance, about 20 retries may fail per second,
/// or per minimum backoff if that is shorter, so the delays are longer while many events wait.
///
/// This works wherever [`permanent`] does, which takes precedence.
///
/// ```
/// use outbox_runtime::consumer::{permanent, unavailable};
///
/// fn check(status: u16) -> anyhow::Result<()> {
///     match status {
///         200..300 => Ok(()),
///         429 | 502..=504 => Err(unavailable(format!("the CRM returned {status}"))),
///         _ => Err(permanent(format!("the CRM returned {status}"))),
///     }
/// }
/// assert_eq!(format!("{:#}", check(503).unwrap_err()), "dependency is unavailable: the CRM returned 503");
/// ```
#[must_use]
#[doc(alias("circuit breaker", "outage", "snooze"))]
pub fn unavailable(error: impl Into<BoxError>) -> HandlerError {
    unavailable_for(Duration::ZERO, error)
}

/// Like [`unavailable`], but retries the event no sooner than after `delay`, such as that of a `Retry-After` header.
///
/// The delay is capped at one day. It applies only to this event.
#[must_use]
pub fn unavailable_for(delay: Duration, error: impl Into<BoxError>) -> HandlerError {
    let delay = delay.min(Duration::from_hours(24));
    HandlerError::new(Unavailable { delay, error: error.into() }).context("dependency is unavailable")
}

/// Displays as its error, like [`Permanent`].
#[derive(Debug)]
struct Unavailable {
    delay: Duration,
    error: BoxError,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl Error for Unavailable {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}

/// Returns the minimum delay before a retry if the error reports an outage and is not permanent.
pub(crate) fn outage_delay(error: &(dyn Error + 'static)) -> Option<Duration> {
    let outage = causes(error).find_map(<dyn Error>::downcast_ref::<Unavailable>)?;
    (!is_permanent(error)).then_some(outage.delay)
}

/// Marks text as free of personal data, so that logs show it even if the event has redacted fields.
///
/// Use the result as an error, a source or context, also inside [`permanent`] or [`unavailable`]. The first 200
/// characters of the outermost safe text are shown. Converting the error to a string removes the mark.
///
/// ```
/// use outbox_runtime::{HandlerError, consumer::{safe, unavailable}};
///
/// fn gateway_error(status: u16, body: String) -> HandlerError {
///     unavailable(HandlerError::msg(body).context(safe(format!("gateway returned HTTP {status}"))))
/// }
/// ```
#[must_use]
pub fn safe(text: impl fmt::Display) -> HandlerError {
    let text = text.to_string();
    HandlerError::new(Message { safe: Some(text.clone()), text })
}

thread_local! {
    /// The safe text of the last [`Message`] that was displayed. The context of a boxed `anyhow::Error` cannot be
    /// downcast, so only its `Display` implementation can reveal the mark.
    static DISPLAYED: Cell<Option<String>> = const { Cell::new(None) };
}

#[derive(Debug)]
struct Message {
    text: String,
    safe: Option<String>,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let _ = DISPLAYED.try_with(|displayed| displayed.set(self.safe.clone()));
        f.write_str(&self.text)
    }
}

impl Error for Message {}

/// Returns the outermost text that was marked as [`safe`].
pub(crate) fn safe_text(error: &(dyn Error + 'static)) -> Option<String> {
    DISPLAYED.set(None);
    causes(error).find_map(|cause| {
        drop(cause.to_string());
        DISPLAYED.take()
    })
}

pub(crate) fn is_marked(error: &(dyn Error + 'static)) -> bool {
    is_permanent(error) || outage_delay(error).is_some()
}

/// Returns an error with `message` and the mark of `marked`.
fn with_mark_of(marked: &(dyn Error + 'static), message: Message) -> BoxError {
    match outage_delay(marked) {
        Some(delay) => Box::new(Unavailable { delay, error: message.into() }),
        None => Box::new(Permanent(message.into())),
    }
}

pub(crate) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source().or_else(|| closure_error(error)))
}

/// Returns the error inside a [`TransactionError`], which does not expose it as its source.
fn closure_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(TransactionError::<HandlerError>::Transaction(inner)) = error.downcast_ref() {
        Some(&**inner)
    } else if let Some(TransactionError::<BoxError>::Transaction(inner)) = error.downcast_ref() {
        Some(&**inner)
    } else {
        None
    }
}

/// Boxes a handler's error. Unlike with `into`, the result can be downcast to the application's type.
pub(crate) fn into_boxed(error: HandlerError) -> BoxError {
    if closure_error(error.root_cause()).is_some_and(is_marked) {
        // The reason is not among the sources, so it would be neither logged nor stored.
        let mut messages: Vec<_> = causes(&*error).map(ToString::to_string).collect();
        messages.dedup();
        return with_mark_of(&*error, Message { text: messages.join(": "), safe: safe_text(&*error) });
    }
    // A context value is not among the sources either, but anyhow can downcast to it.
    if let Some(context) = error.downcast_ref::<HandlerError>().filter(|context| is_marked(&***context)) {
        let text = format!("{error:#}").replacen(&context.to_string(), &format!("{context:#}"), 1);
        let safe = safe_text(&*error).or_else(|| safe_text(&**context));
        return with_mark_of(&**context, Message { text, safe });
    }
    error.reallocate_into_boxed_dyn_error_without_backtrace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Wrapper {
        #[error(transparent)]
        Transparent(HandlerError),
        #[error("outer")]
        Source(#[source] BoxError),
    }

    #[test]
    fn safe_text_is_recognized_through_wrappers() {
        let wrappers: [fn(HandlerError) -> HandlerError; 7] = [
            |error| error.context("secret"),
            |error| Wrapper::Transparent(error).into(),
            |error| Wrapper::Source(error.into()).into(),
            permanent,
            |error| unavailable(HandlerError::msg("secret").context(error)),
            |error| HandlerError::msg("secret").context(permanent(error)),
            |error| anyhow::anyhow!(TransactionError::Transaction(permanent(error))),
        ];
        for wrap in wrappers {
            assert_eq!(safe_text(&*into_boxed(wrap(safe("503")))).as_deref(), Some("503"));
            assert_eq!(safe_text(&*into_boxed(wrap(HandlerError::msg(safe("503").to_string())))), None);
        }
    }

    #[test]
    fn permanent_error_is_recognized_through_wrappers() {
        let wrappers: [fn(HandlerError) -> HandlerError; 6] = [
            |error| error,
            |error| error.context("inner").context("outer"),
            |error| HandlerError::from_boxed(error.into()),
            |error| Wrapper::Transparent(error).into(),
            |error| Wrapper::Source(error.into()).into(),
            |error| std::io::Error::other(error).into(),
        ];
        for wrap in wrappers {
            assert!(is_permanent(&*into_boxed(wrap(permanent("invalid")))));
            assert!(!is_permanent(&*into_boxed(wrap(HandlerError::msg("permanent error")))));
        }
    }

    #[test]
    fn outage_is_recognized_through_wrappers() {
        let wrappers: [fn(HandlerError) -> HandlerError; 5] = [
            |error| error.context("outer"),
            |error| Wrapper::Transparent(error).into(),
            |error| Wrapper::Source(error.into()).into(),
            |error| HandlerError::msg("inner").context(error),
            |error| anyhow::anyhow!(TransactionError::Transaction(error)),
        ];
        let delay = Duration::from_secs(7);
        for wrap in wrappers {
            let error = into_boxed(wrap(unavailable_for(delay, "down")));
            assert_eq!((outage_delay(&*error), is_permanent(&*error)), (Some(delay), false), "{error}");
        }
        assert_eq!(outage_delay(&*into_boxed(permanent(unavailable("down")))), None);
    }

    #[test]
    fn permanent_error_can_be_used_as_context() {
        let error = into_boxed(HandlerError::msg("inner").context(permanent("no")).context("outer"));
        assert!(is_permanent(&*error));
        assert_eq!(error.to_string(), "outer: permanent error: no: inner");
    }

    #[test]
    fn permanent_error_keeps_its_reason_through_savepoints() {
        let wrappers: [fn(HandlerError) -> HandlerError; 3] = [
            |error| anyhow::anyhow!(TransactionError::Transaction(error)),
            |error| TransactionError::<BoxError>::Transaction(error.into()).into(),
            |error| TransactionError::Transaction(HandlerError::new(TransactionError::Transaction(error))).into(),
        ];
        for wrap in wrappers {
            let error = into_boxed(wrap(permanent("no")).context("outer"));
            assert!(is_permanent(&*error));
            assert_eq!(error.to_string(), "outer: permanent error: no");
            assert!(!is_permanent(&*into_boxed(wrap(HandlerError::msg("permanent error")))));
        }
    }
}
