//! Sends events of the log to a publisher or a consumer once more, with the ids and sequences that they have.
//!
//! What a replay promises: every selected event that was committed before it began, and that the log still has, is
//! acknowledged by the publisher (or settled by the consumer) at least once, those of one aggregate in sequence. An event that is pending is never
//! overtaken: its aggregate is put back until a relay has published it, so one must run. If it is quarantined or scheduled, or
//! the broker has not taken it for five minutes while it takes others, the replay ends without it and says so
//! ([`Outcome::held`]). An event whose transaction commits after the beginning may be left to the relay, which publishes it
//! anyway.
//!
//! A consumer can be given the log too: [`Replay::redeliver`] hands it what it has missed, [`Replay::rebuild`] builds its
//! state anew.
//!
//! Where a replay was cut off, [`Replay::resume`] goes on by its id; up to one page of events may be sent twice.
//!
//! ```
//! use outbox_runtime::{Publisher, replay::Replay, replay::ReplayError, replay::Selection};
//!
//! async fn fill_a_new_topic(db: sea_orm::DatabaseConnection, topic: impl Publisher) -> Result<u64, ReplayError> {
//!     let replay = Replay::to_publisher(db, Selection::of("order"), topic).rate(500);
//!     println!("if this ends early, resume {}", replay.id());
//!     Ok(replay.run().await?.sent)
//! }
//! ```

mod consumer;
mod error;
mod pace;
mod run;
mod selection;
mod send;
mod start;
mod target;

use std::{fmt, sync::Arc, time::Duration};

pub use consumer::{Rebuild, Redelivery};
pub use error::{NamedEvent, ReplayError};
use sea_orm::DatabaseConnection;
pub use selection::Selection;
pub use target::Target;
use tokio::sync::watch;
use uuid::Uuid;

use crate::transport::Publisher;

/// What to do where the beginning of an aggregate has left the log.
///
/// ```
/// use outbox_runtime::{replay::Gaps};
///
/// assert_eq!(Gaps::default(), Gaps::Refuse);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Gaps {
    /// [`ReplayError::HistoryGap`]: before anything is sent if the beginning of an aggregate is missing; at the event
    /// behind it, if others are.
    #[default]
    Refuse,
    /// Replays what is left.
    Accept,
}

/// What to do about an event that does not parse as its type, or that the publisher rejects.
///
/// ```
/// use outbox_runtime::{replay::OnBadEvent};
///
/// assert_eq!(OnBadEvent::default(), OnBadEvent::Stop);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnBadEvent {
    /// The replay fails with an error that names it, and can be resumed at this event.
    #[default]
    Stop,
    /// It is named in [`Outcome::named`], and the replay goes on. An undecodable event is sent as it stands, since its
    /// aggregate's sequence must have no hole; a rejected one is left out.
    Continue,
}

/// How far a replay is, over all its runs.
///
/// ```
/// fn line(at: &outbox_runtime::replay::Progress) -> String {
///     format!("{}: {} sent", at.replay_id, at.sent)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The replay.
    pub replay_id: Uuid,
    /// Events acknowledged or settled, those sent twice after an interruption counted once or twice.
    pub sent: u64,
    /// Events that did not parse.
    pub undecodable: u64,
    /// Events that the publisher rejected for good, or that a consumer's handler failed on.
    pub rejected: u64,
    /// How often aggregates with pending events were looked at again; 0 while the log is read.
    pub pass: u64,
}

/// How a replay ended.
///
/// ```
/// fn is_whole(outcome: &outbox_runtime::replay::Outcome) -> bool {
///     !outcome.was_stopped && outcome.held.is_empty() && outcome.rejected == 0
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome {
    /// The replay.
    pub replay_id: Uuid,
    /// Events acknowledged or settled, over all runs.
    pub sent: u64,
    /// Events that did not parse, over all runs.
    pub undecodable: u64,
    /// Events that the publisher rejected for good, or that a consumer's handler failed on, over all runs.
    pub rejected: u64,
    /// The bad events of this run, a thousand at most.
    pub named: Vec<NamedEvent>,
    /// Events that a consumer had passed long ago and does not remember, of this run, a thousand at most. See
    /// [`Replay::redeliver`].
    pub passed: Vec<NamedEvent>,
    /// Aggregates that end early, behind an event that is quarantined, scheduled, or has been tried again for five minutes:
    /// type, id, and the first sequence not sent.
    pub held: Vec<(String, String, i64)>,
    /// It was stopped and can be resumed.
    pub was_stopped: bool,
}

/// A longer one would keep a replay from being resumed after a crash.
const LONGEST_LEASE: Duration = Duration::from_hours(24);

type Listener = Box<dyn Fn(&Progress) + Send + Sync>;

enum Start {
    New(Selection),
    Resume,
}

/// A replay, not begun yet. See [the module](self).
#[must_use = "a replay does nothing until it is `run`"]
pub struct Replay<T> {
    db: DatabaseConnection,
    id: Uuid,
    start: Start,
    target: Arc<T>,
    gaps: Gaps,
    on_undecodable: OnBadEvent,
    on_rejected: OnBadEvent,
    instead_of: Option<Uuid>,
    rate: Option<u32>,
    lease: Duration,
    publish_timeout: Duration,
    backoff: (Duration, Duration),
    listener: Option<Listener>,
    stop: watch::Sender<bool>,
}

/// Stops a replay: see [`Replay::stopper`].
#[derive(Clone, Debug)]
pub struct Stopper(watch::Sender<bool>);

impl Stopper {
    /// Asks the replay to stop after the event that is on its way. It can be resumed.
    pub fn stop(&self) {
        self.0.send_replace(true);
    }
}

impl<P: Publisher> Replay<P> {
    /// A new replay of what is selected.
    pub fn to_publisher(db: DatabaseConnection, selection: Selection, publisher: P) -> Self {
        Self::begin(db, selection, |_| publisher)
    }

    /// Goes on where a replay was stopped, failed, or was cut off. The selection is the stored one; all else is set
    /// anew. A replay whose process has died can be resumed once its lease is over.
    ///
    /// Cleanup spares the log of running replays only. What it has deleted while this one stood still is a gap:
    /// [`ReplayError::HistoryGap`], unless gaps are accepted.
    pub fn resume(db: DatabaseConnection, replay_id: Uuid, publisher: P) -> Self {
        Self::go_on(db, replay_id, |_| publisher)
    }

    /// How long one event may take; 10 seconds by default.
    pub fn publish_timeout(mut self, limit: Duration) -> Self {
        self.publish_timeout = limit;
        self
    }

    /// The first and the longest wait while the publisher is unavailable, or rejects an event for now; 100 ms and 30 s
    /// by default.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.backoff = (first, longest);
        self
    }
}

impl<T: Target> Replay<T> {
    fn begin(db: DatabaseConnection, selection: Selection, target: impl FnOnce(watch::Sender<bool>) -> T) -> Self {
        Self::new(db, Uuid::now_v7(), Start::New(selection), target)
    }

    fn go_on(db: DatabaseConnection, id: Uuid, target: impl FnOnce(watch::Sender<bool>) -> T) -> Self {
        Self::new(db, id, Start::Resume, target)
    }

    fn new(db: DatabaseConnection, id: Uuid, start: Start, target: impl FnOnce(watch::Sender<bool>) -> T) -> Self {
        let stop = watch::Sender::new(false);
        Self {
            db,
            id,
            start,
            target: Arc::new(target(stop.clone())),
            gaps: Gaps::default(),
            on_undecodable: OnBadEvent::default(),
            on_rejected: OnBadEvent::default(),
            instead_of: None,
            rate: None,
            lease: Duration::from_mins(1),
            publish_timeout: Duration::from_secs(10),
            backoff: (Duration::from_millis(100), Duration::from_secs(30)),
            listener: None,
            stop,
        }
    }

    /// Its id, for [`resume`](Self::resume).
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// What to do where events have left the log; refuses by default.
    pub fn gaps(mut self, gaps: Gaps) -> Self {
        self.gaps = gaps;
        self
    }

    /// What to do about an event that does not parse or is rejected; stops by default. Only events whose types are
    /// linked into this program can be judged; others are sent as they stand, and so are those of newer versions.
    pub fn on_undecodable(mut self, policy: OnBadEvent) -> Self {
        self.on_undecodable = policy;
        self
    }

    /// What if the publisher rejects an event for good, or a consumer's handler fails on it. Stops by default. With
    /// [`OnBadEvent::Continue`] a consumer parks the event, as it would if it had been delivered: it is tried again later
    /// (after a rebuild), and later events of its aggregate wait behind it.
    pub fn on_rejected(mut self, policy: OnBadEvent) -> Self {
        self.on_rejected = policy;
        self
    }

    /// At most so many events a second, evenly; at least one. No limit by default.
    pub fn rate(mut self, events_per_second: u32) -> Self {
        self.rate = Some(events_per_second.max(1));
        self
    }

    /// How long the replay stays ours without a sign of life; a minute by default. More than twice the publish time-out
    /// (with a consumer: than two seconds), and at most a day, to which it is cut.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease.min(LONGEST_LEASE);
        self
    }

    /// Is told how far the replay is, after the first event and after each page of up to 200. Must not block.
    pub fn on_progress(mut self, listener: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        self.listener = Some(Box::new(listener));
        self
    }

    /// A handle that stops it.
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.clone())
    }

    /// Runs to the end. Dropping the future leaves a replay that can be resumed once its lease is over (on `MariaDB` run
    /// it in a task of its own, and stop it).
    ///
    /// # Errors
    /// [`ReplayError`]; what was sent stays sent, and the replay can be resumed. Not so after [`ReplayError::Done`] and
    /// [`ReplayError::Unknown`], nor if a new one was refused before it began: [`ReplayError::Lease`],
    /// [`ReplayError::Partial`], what [`instead_of`](Replay::instead_of) objects to, and a [`ReplayError::HistoryGap`] at the
    /// beginning of an aggregate, which is looked for first. One that is met on the way can be resumed.
    pub async fn run(self) -> Result<Outcome, ReplayError> {
        // It is large, and callers nest it.
        Box::pin(run::run(self)).await
    }
}

impl<T> fmt::Debug for Replay<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replay").field("id", &self.id).finish_non_exhaustive()
    }
}
