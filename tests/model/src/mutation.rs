//! Deliberate protocol bugs that the checker must detect.

use std::fmt;

use crate::config::Config;

/// Disables one rule of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Completion does not check the fence.
    NoFence,
    /// Publishing ignores the lease deadline.
    NoPublishDeadline,
    /// The lease deadline is measured from the response instead of the request.
    DeadlineFromResponse,
    /// An event is completed before the broker acknowledges it.
    CompleteBeforePublish,
    /// Holds are dropped when the lane is claimed.
    DropHoldsOnClaim,
    /// Rows are admitted from a scan that predates their hold.
    NoScanInvalidation,
    /// Rows are admitted from a scan that predates an eviction.
    AcceptStaleScan,
    /// Scans that resume from a cursor skip the predecessor check.
    NoPredecessorCheck,
    /// A hold write that is retried after a lost response overwrites a repair.
    OverwriteRepair,
    /// A hold is released while its head is still pending.
    ReleaseWhilePending,
    /// A result from a lost lease removes events that were read under the next lease.
    AcceptStaleResults,
    /// A lost lane is claimed again while publishes under the old lease may be in flight.
    ClaimWhilePublishing,
}

impl Mutation {
    /// Every mutation.
    pub const ALL: [Self; 12] = [
        Self::NoFence,
        Self::NoPublishDeadline,
        Self::DeadlineFromResponse,
        Self::CompleteBeforePublish,
        Self::DropHoldsOnClaim,
        Self::NoScanInvalidation,
        Self::AcceptStaleScan,
        Self::NoPredecessorCheck,
        Self::OverwriteRepair,
        Self::ReleaseWhilePending,
        Self::AcceptStaleResults,
        Self::ClaimWhilePublishing,
    ];

    const fn description(self) -> &'static str {
        match self {
            Self::NoFence => "completion does not check the fence",
            Self::NoPublishDeadline => "publishing ignores the lease deadline",
            Self::DeadlineFromResponse => "the lease deadline is measured from the response instead of the request",
            Self::CompleteBeforePublish => "an event is completed before the broker acknowledges it",
            Self::DropHoldsOnClaim => "holds are dropped when the lane is claimed",
            Self::NoScanInvalidation => "rows are admitted from a scan that predates their hold",
            Self::AcceptStaleScan => "rows are admitted from a scan that predates an eviction",
            Self::NoPredecessorCheck => "scans that resume from a cursor skip the predecessor check",
            Self::OverwriteRepair => "a retried hold write overwrites a repair",
            Self::ReleaseWhilePending => "a hold is released while its head is still pending",
            Self::AcceptStaleResults => "a result from a lost lease removes events that were read under the next lease",
            Self::ClaimWhilePublishing => "a lost lane is claimed again while publishes may be in flight",
        }
    }

    /// Returns whether the mutation violates liveness rather than safety.
    pub(crate) const fn stops_progress(self) -> bool {
        matches!(self, Self::ReleaseWhilePending)
    }

    /// Returns a small configuration that exposes the mutation.
    ///
    /// Most keep stale state, because the disabled rule may be the one that makes that state irrelevant.
    pub const fn config(self) -> Config {
        let one = Config { keeps_stale_state: true, ..Config::one_aggregate(1) };
        let two = Config { keeps_stale_state: true, ..Config::one_aggregate(2) };
        match self {
            Self::NoPublishDeadline | Self::CompleteBeforePublish => one,
            Self::NoFence => Config { has_rejections: true, ..one },
            Self::DeadlineFromResponse => Config { max_overlapping: 1, ..one },
            Self::DropHoldsOnClaim => Config { has_rejections: true, ..two },
            Self::NoScanInvalidation => Config { has_rejections: true, max_overlapping: 1, ..two },
            Self::AcceptStaleScan => Config { has_rebalancing: true, max_overlapping: 1, ..two },
            Self::NoPredecessorCheck => {
                Config { keeps_stale_state: true, has_late_commit: true, scan_limit: 1, ..Config::two_aggregates(2, 1) }
            }
            Self::OverwriteRepair => {
                Config { has_rejections: true, has_lost_responses: true, max_overlapping: 1, ..one }
            }
            Self::ReleaseWhilePending => Config {
                has_rejections: true,
                has_lost_responses: true,
                max_overlapping: 1,
                ..Config::one_aggregate(2)
            },
            Self::AcceptStaleResults | Self::ClaimWhilePublishing => {
                Config { has_rejections: true, max_overlapping: 1, ..one }
            }
        }
    }
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description())
    }
}
