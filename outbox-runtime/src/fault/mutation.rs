//! Deliberate bugs, used to verify that tests detect violations of the library's guarantees.

#[cfg(feature = "testing")]
use std::sync::atomic::{AtomicU8, Ordering};

/// A deliberate bug that a test can enable at runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutation {
    /// Deletes pending rows before the broker has acknowledged their events.
    CompleteBeforePublish = 1,
    /// Keeps publishing from lanes that another relay has taken over.
    NoFence,
    /// Reads pending events only after a notification.
    NoPolling,
    /// Commits the inbox row before the handler's changes.
    SeparateInboxCommit,
    /// Orders an aggregate's events by timestamp instead of sequence number.
    OrderByTime,
    /// Deletes expired events even if they have not been published.
    CleanupByAge,
    /// Admits events above a scan cursor without checking their predecessors.
    NoPredecessorCheck,
    /// Applies database results that belong to a lost lease.
    AcceptStaleResults,
    /// Claims a lost lane again while still publishing under the old lease.
    ClaimWhilePublishing,
    /// Measures a lease from the database's response instead of the request.
    DeadlineFromResponse,
    /// Admits rows from a read that predates their aggregate's hold or eviction.
    NoScanInvalidation,
    /// Admits rows from a read that predates the eviction or loss of their lane.
    AcceptStaleScan,
    /// Omits the last event of each page in a catch-up.
    CatchUpDropsEvents,
    /// Keeps a projection's inbox and positions in a rebuild.
    ResetKeepsProgress,
    /// Moves a cursor past the events that the consumer is still processing.
    CursorIgnoresDelivered,
    /// Keeps the slots of an instance that has stopped taking work.
    LeaveKeepsAssignment,
    /// Keeps the suspended jobs of an instance that has stopped taking work.
    LeaveKeepsWaits,
    /// Continues with the previous assignment's buffer when an instance takes work again.
    JoinKeepsAssignmentId,
    /// Processes queued events however long ago they were read.
    NoBufferExpiry,
    /// Keeps working while every job hangs.
    NoStall,
    /// Processes live events although a catch-up is unfinished.
    NoCatchUp,
    /// Runs a serial projection while another instance has its lease.
    NoLease,
    /// Keeps standing by after the lease has become free.
    NoTakeover,
    /// Resets a projection without beginning a catch-up.
    ResetStaysLive,
    /// Continues a turn after a rebuild or a takeover, until a delivery fails.
    TurnIgnoresGeneration,
    /// Switches to a broker without the events that the subscription has not acknowledged.
    SwitchDropsUnread,
    /// Switches to a broker while another instance reads the feed.
    SwitchIgnoresFeedReaders,
    /// Gives a projection's lease to a version that does not own its tables.
    ClaimIgnoresVersion,
    /// Resets a projection for a higher version while a lower one is running.
    ResetIgnoresLowerVersions,
    /// Challenges quiet rows at startup, but not later.
    ChallengeOnlyAtStart,
    /// Stays quiet after a challenge.
    IgnoreChallenge,
    /// Shortens a quiet row without dating it. Exists only in the simulation's model of the SQL.
    #[cfg(test)]
    ChallengeKeepsDate,
    /// Renews a promise after a challenge or a stop. Exists only in the simulation's model of the SQL.
    #[cfg(test)]
    UnconditionalRenewal,
}

#[cfg(test)]
thread_local! {
    /// Replaces the process-wide mutation in unit tests, which share a process.
    pub(crate) static THREAD_MUTATION: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is_mutated(mutation: Mutation) -> bool {
    THREAD_MUTATION.get() == Some(mutation)
}

/// The discriminant of the active mutation, or 0 if there is none.
#[cfg(feature = "testing")]
static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Enables `mutation` for the whole process, replacing any previous one.
#[cfg(feature = "testing")]
pub fn enable_mutation(mutation: Mutation) {
    ACTIVE.store(mutation as u8, Ordering::Relaxed);
}

#[cfg(all(feature = "testing", not(test)))]
pub(crate) fn is_mutated(mutation: Mutation) -> bool {
    ACTIVE.load(Ordering::Relaxed) == mutation as u8
}

#[cfg(not(any(feature = "testing", test)))]
pub(crate) const fn is_mutated(_: Mutation) -> bool {
    false
}
