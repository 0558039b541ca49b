//! The commands that the state machine emits and the inputs that it consumes.
//!
//! A result returns its command's data, including the lease or generation under which the command was issued.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    db::StoreError,
    event::Envelope,
    store::outbox::{
        completion::LeasedEvent,
        holds::{DueHold, Head, NewHold, ReleaseProgress, SequenceKey, WriteResult},
        lanes::{Lease, Peers, RelayReport},
        payloads::Page,
        pending::{PendingRow, PredecessorCheck, PrefetchQuery, ScanQuery},
    },
    transport::PublishError,
};

/// Work for the driver.
#[derive(Debug)]
pub(super) enum Command {
    /// Must be answered with the matching [`Input`].
    Database(Operation),
    /// Must be answered with [`Input::Published`].
    Publish(Batch),
}

/// A database operation. At most one lease operation, one read, one completion and one hold operation run at a time.
#[derive(Debug)]
pub(super) enum Operation {
    /// Records a heartbeat and extends the leases.
    Renew(Vec<Lease>, RelayReport),
    Claim {
        limit: usize,
        except: Vec<i16>,
    },
    ReleaseLanes(Vec<Lease>),

    Scan(Scan),
    CheckPredecessors(Scan, Page<PendingRow>, Vec<PredecessorCheck>),
    Prefetch(Prefetch),

    Complete {
        events: Vec<LeasedEvent>,
        has_large_backlog: bool,
    },

    ConfirmHeads(Vec<Head>),
    WriteHolds(HoldWrite),
    ReleaseHold(Lease, SequenceKey),
    Sweep(Vec<Lease>),
    PollHolds {
        leases: Vec<Lease>,
        limit: usize,
        max_bytes: usize,
        after: Option<(DateTime<Utc>, Uuid)>,
    },
}

/// An external event or the result of a command. A failed operation may have committed nevertheless.
#[derive(Debug)]
pub(super) enum Input {
    /// A producer committed events.
    Committed,
    /// A producer appended events in a transaction that may commit soon.
    Appended,
    /// An operator changed a hold.
    Repaired,
    /// The broker has told its identity. Contains the conflict with the recorded one, if any.
    Identified(Option<Arc<str>>),
    Shutdown,

    /// The broker acknowledged this many leading events. The result is an error unless that is all of them.
    Published(Batch, usize, Result<(), PublishError>),

    Renewed(Result<LeaseRenewal, StoreError>),
    Claimed(Result<Vec<Lease>, StoreError>),
    LanesReleased(Vec<Lease>, Result<(), StoreError>),

    Scanned(Scan, Result<Page<PendingRow>, StoreError>),
    /// Contains the `(event, predecessor)` pairs whose predecessor is pending.
    PredecessorsChecked(Scan, Page<PendingRow>, Result<Vec<(Uuid, Uuid)>, StoreError>),
    Prefetched(Prefetch, Result<Page<PendingRow>, StoreError>),

    /// Contains the lanes that were still owned.
    Completed(Vec<LeasedEvent>, Result<Vec<i16>, StoreError>),

    HeadsConfirmed(Vec<(Head, Confirmation)>, Result<(), StoreError>),
    HoldsWritten(HoldWrite, Result<WriteResult, StoreError>),
    /// The lease is `None` once it is known to be stale.
    HoldReleased(Option<Lease>, SequenceKey, Result<ReleaseProgress, StoreError>),
    Swept(Vec<Lease>, Result<u64, StoreError>),
    HoldsPolled(Vec<Lease>, Result<Page<DueHold>, StoreError>),
}

#[derive(Debug)]
pub(super) struct LeaseRenewal {
    pub(super) peers: Peers,
    /// The lanes whose leases were extended.
    pub(super) owned: Vec<i16>,
}

/// An event in the relay's memory.
#[derive(Debug)]
pub(super) struct BufferedEvent {
    pub(super) envelope: Envelope,
    /// Set if the event is the head of a hold.
    pub(super) hold: Option<HoldInfo>,
    pub(super) read_at: Instant,
}

impl BufferedEvent {
    pub(super) fn id(&self) -> Uuid {
        self.envelope.context.event_id
    }

    pub(super) fn sequence(&self) -> i64 {
        self.envelope.context.aggregate_sequence
    }

    /// Returns the number of earlier attempts that were rejected.
    pub(super) fn attempts(&self) -> u32 {
        self.hold.map_or(0, |hold| hold.attempts)
    }

    pub(super) fn to_head(&self, key: &SequenceKey, lease: Lease) -> Head {
        Head { key: key.clone(), lease, event_id: self.id(), version: self.hold.map(|hold| hold.version) }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct HoldInfo {
    pub(super) attempts: u32,
    /// See [`Head::version`].
    pub(super) version: DateTime<Utc>,
}

/// Events of one aggregate, in sequence order.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) key: SequenceKey,
    pub(super) lease: Lease,
    pub(super) events: Vec<BufferedEvent>,
    pub(super) started_at: Instant,
}

/// A read of the pending queue.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) query: ScanQuery,
    /// The generation of each lane in `query`.
    pub(super) generations: Vec<u64>,
    /// The number of new rows requested from each lane.
    pub(super) rows_per_lane: usize,
    pub(super) started_at: Instant,
}

/// A read of the events that follow an aggregate's queue.
#[derive(Debug)]
pub(super) struct Prefetch {
    pub(super) query: PrefetchQuery,
    pub(super) key: SequenceKey,
    pub(super) generation: u64,
}

/// Holds to write and blocked events to flag, in one transaction.
#[derive(Debug)]
pub(super) struct HoldWrite {
    pub(super) holds: Vec<PendingHold>,
    pub(super) blocked: Vec<LeasedEvent>,
}

#[derive(Debug)]
pub(super) struct PendingHold {
    pub(super) hold: NewHold,
    /// The head's type.
    pub(super) event_type: String,
    /// Set after the hold failed on its own, so that it cannot fail a transaction with other holds.
    pub(super) is_isolated: bool,
}

/// The result of confirming a published head.
#[derive(Clone, Copy, Debug)]
pub(super) enum Confirmation {
    Confirmed,
    /// The hold changed after the head was read, so the head must be read and published again.
    Outdated,
    /// The operation failed at or before this head.
    Unknown,
}
