//! The points at which faults can be injected.

/// A point just before or after a durable state change, where a test can inject a fault.
///
/// `Display` and `FromStr` use the name in snake case, such as `before_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display, strum::EnumString, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum FaultPoint {
    /// A save or `transact` has written its rows and events, and is about to commit.
    BeforeCommit,
    /// The transaction has committed, but the result has not been returned to the caller.
    AfterCommit,
    /// A relay is about to claim lanes.
    BeforeClaim,
    /// A relay has claimed lanes, but has not read from them.
    AfterClaim,
    /// A relay is about to publish an event.
    BeforePublish,
    /// The broker has acknowledged an event, but its pending row still exists.
    AfterAcknowledgement,
    /// The pending rows of acknowledged events have been deleted.
    AfterCompletion,
    /// A rejected event's hold has been written, but not committed.
    DuringHold,
    /// A hold has been committed, but the relay has not received the result.
    AfterHold,
    /// Some events blocked by a hold have been released, but the release is not committed.
    DuringRelease,
    /// A relay is about to release lanes to other relays.
    DuringHandover,
    /// Cleanup has selected expired events, but has not deleted them.
    DuringCleanup,
    /// A replay has sent a page and is about to report its progress.
    DuringReplay,
    /// A migration has executed one of its statements, and still holds its lock.
    DuringMigration,
    /// A consumer has inserted the inbox row and is about to call the handler.
    AfterInbox,
    /// A consumer's transaction has committed, but the delivery has not been acknowledged.
    AfterApply,
    /// The database transport has committed a subscription, but its consumer has not recorded that.
    AfterSubscription,
    /// A consumer is about to save the checkpoint of a catch-up.
    DuringCatchUp,
    /// Events have been appended to the feed. Except on PostgreSQL, their pending rows still exist.
    DuringFeedWrite,
    /// The database transport is about to store how far its sources have read.
    BeforeCursor,
}

#[cfg(feature = "testing")]
impl FaultPoint {
    /// Every fault point.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;
}
