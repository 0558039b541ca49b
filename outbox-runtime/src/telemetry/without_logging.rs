//! Keeps the library's background statements out of the application's log.
//!
//! SeaORM makes sqlx log every statement at INFO by default. The level is fixed per connection, and the library shares
//! the application's connections, so the events have to be filtered instead.
//!
//! A scoped subscriber alone would miss SQLite, where sqlx logs from a worker thread. However, sqlx sends
//! [`Span::current`] with each statement and enters it on that thread. [`Filter`] therefore owns a span, and is the
//! default subscriber of any thread that is inside it.

use std::{cell::RefCell, sync::LazyLock};

use tracing::{Instrument as _, Span, instrument::Instrumented};
use tracing_core::{
    Dispatch, Event, Interest, Kind, Level, LevelFilter, Metadata, Subscriber,
    callsite::DefaultCallsite,
    dispatcher::{self, DefaultGuard},
    span::{Attributes, Current, Id, Record},
};

const STATEMENTS: &str = "sqlx::query";
const SPAN_ID: u64 = u64::MAX;

static FILTER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Filter));
static CALLSITE: DefaultCallsite = DefaultCallsite::new(&METADATA);
static METADATA: Metadata<'static> = tracing_core::metadata! {
    name: "quiet",
    target: module_path!(),
    level: Level::TRACE,
    fields: &[],
    callsite: &CALLSITE,
    kind: Kind::SPAN,
};

thread_local! {
    /// The subscriber that each entry into the span replaced, and the guard that restores it.
    static REPLACED: RefCell<Vec<(Dispatch, DefaultGuard)>> = const { RefCell::new(Vec::new()) };
}

/// Drops the statements that `future` logs at INFO. Other events, such as slow statement warnings, are still logged.
///
/// New spans are disabled inside `future`, so it should not call application code. Spawned tasks are not covered.
pub(crate) fn without_logging<F: Future>(future: F) -> Instrumented<F> {
    future.instrument(span())
}

fn span() -> Span {
    // Setting a subscriber in a process that has none would permanently disable tracing's fallback to `log`.
    let is_needed = application().is_some() || tracing::enabled!(target: STATEMENTS, Level::INFO);
    if is_needed { dispatcher::with_default(&FILTER, Span::current) } else { Span::none() }
}

/// Returns the application's subscriber if this thread is inside the span.
fn application() -> Option<Dispatch> {
    let outermost = REPLACED.try_with(|replaced| replaced.borrow().first().map(|(dispatch, _)| dispatch.clone()));
    outermost.ok().flatten().filter(|dispatch| !dispatch.is::<Filter>())
}

struct Filter;

impl Subscriber for Filter {
    // This and the level hint are combined with those of the application, so disabled callsites stay disabled.
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::never()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_statement = metadata.target() == STATEMENTS && *metadata.level() == Level::INFO;
        !is_statement && !metadata.is_span() && application().is_some_and(|dispatch| dispatch.enabled(metadata))
    }

    fn event(&self, event: &Event<'_>) {
        if let Some(dispatch) = application() {
            dispatch.event(event);
        }
    }

    fn current_span(&self) -> Current {
        Current::new(Id::from_u64(SPAN_ID), &METADATA)
    }

    fn enter(&self, _: &Id) {
        let entry = (Dispatch::default(), dispatcher::set_default(&FILTER));
        let _ = REPLACED.try_with(|replaced| replaced.borrow_mut().push(entry));
    }

    fn exit(&self, _: &Id) {
        drop(REPLACED.try_with(|replaced| replaced.borrow_mut().pop()));
    }

    // When one of the application's spans closes, `tracing-subscriber` releases its parent through the default.
    fn try_close(&self, id: Id) -> bool {
        id.into_u64() != SPAN_ID && application().is_some_and(|dispatch| dispatch.try_close(id))
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(SPAN_ID)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}
}
