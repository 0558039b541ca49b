//! Named points at which a test can end, fail or delay a program: one at each durable boundary.
//!
//! Without the feature `testing` there is nothing at them.

#[cfg(feature = "testing")]
mod armed;
#[cfg(feature = "testing")]
mod breakage;

#[cfg(feature = "testing")]
pub(crate) use armed::reach;
#[cfg(feature = "testing")]
pub use armed::{Armed, Fault, UnknownPoint, arm};
#[cfg(feature = "testing")]
pub use breakage::break_promise;

/// A durable boundary: on its two sides a crash leaves something different behind.
///
/// ```
/// use outbox_runtime::testing::fault::FaultPoint;
///
/// assert_eq!(FaultPoint::AfterMark.to_string(), "after_mark");
/// assert_eq!("after_mark".parse(), Ok(FaultPoint::AfterMark));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "public with the feature `testing`"))]
#[non_exhaustive]
pub enum FaultPoint {
    /// A save or `transact` has written everything, events among it, and COMMIT is next.
    BeforeCommit,
    /// It has committed, and its caller does not know.
    AfterCommit,
    /// A relay is about to claim lanes.
    BeforeClaim,
    /// Lanes are claimed, and nothing is read.
    AfterClaim,
    /// An event is about to be published.
    BeforePublish,
    /// The broker has acknowledged it, and the queue still has it.
    AfterAcknowledgement,
    /// Acknowledged events are out of the queue.
    AfterMark,
    /// A rejected event's hold is written and not committed.
    DuringHold,
    /// The hold is committed, and its relay does not know.
    AfterHold,
    /// Some of what waited behind a hold is let go, and not committed.
    DuringRelease,
    /// A relay is about to give lanes to others.
    DuringHandover,
    /// Old events are chosen, and not deleted.
    DuringCleanup,
    /// A replay has sent events, and not written down how far it has come.
    DuringReplay,
    /// A migration has executed one of its statements and is not yet recorded as applied.
    DuringMigration,
    /// A consumer has written that it knows the event, and its handler is next.
    AfterInbox,
    /// The handler's effect is committed, and the broker has no acknowledgement.
    AfterEffect,
}

/// A way to get an outbox wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub, reason = "public with the feature `testing`"))]
#[repr(u8)]
pub enum Breakage {
    /// Events leave the queue before the broker has them.
    MarkBeforePublish = 1,
    /// A relay goes on with lanes that others have taken over.
    NoFence,
    /// Without a notification nobody looks.
    NoPolling,
    /// The inbox row is committed before the effect.
    InboxApart,
    /// Events of an aggregate go by their times.
    OrderByTime,
    /// Old events are deleted, published or not.
    CleanupByAge,
    /// The relay admits events above its cursor without checking their predecessors.
    NoPredecessorCheck,
    /// The relay applies database results that belong to a lost lease.
    AcceptStaleResults,
    /// The relay claims a lost lane again while it is still publishing under the old lease.
    ClaimWhilePublishing,
}

#[cfg(test)]
thread_local! {
    pub(crate) static THREAD_MUTATION: std::cell::Cell<Option<Breakage>> = const { std::cell::Cell::new(None) };
}

pub(crate) fn is_broken(breakage: Breakage) -> bool {
    #[cfg(test)]
    if THREAD_MUTATION.get() == Some(breakage) {
        return true;
    }
    #[cfg(feature = "testing")]
    if breakage::is_broken(breakage) {
        return true;
    }
    let _ = breakage;
    false
}

#[cfg(not(feature = "testing"))]
pub(crate) fn reach(_: FaultPoint) -> std::future::Ready<Result<(), sea_orm::DbErr>> {
    std::future::ready(Ok(()))
}
