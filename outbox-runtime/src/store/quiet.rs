//! Lets an instance that runs alone stop renewing its row. Performs no I/O and reads no clock.
//!
//! A heartbeat exists for the sake of other instances, so a small service would write thousands a day for no reader. An
//! idle instance without peers instead *promises* that it is alive for [`PROMISE`]. Its row is then *quiet*, and counts
//! as beating at every moment. The instance's row and its cursor in the feed each follow this rule.
//!
//! Another instance, or a command that needs the instance to be stopped, cannot tell whether the owner of a quiet row
//! has died. It therefore *challenges* the row, which turns it into an ordinary one that is dated now. A live owner
//! notices that within a second, and answers with a heartbeat. A dead one expires like any other. A quiet row can
//! therefore delay a takeover, but never hasten one.
//!
//! A challenge must also date the row. Suppose that an instance has been quiet for five minutes, begins an external call,
//! and freezes briefly while a replica starts. If only its expiry were shortened, the replica would find five minutes of
//! silence, and repeat the call without waiting for a lease.

use std::time::Duration;

use tokio::time::Instant;

/// How long a promise lasts. It leaves two minutes for a renewal among the [chores](crate::db::tick::CHORE_INTERVAL).
pub(crate) const PROMISE: Duration = Duration::from_mins(12);
/// How long an instance must be idle before its promise. Frequent events would otherwise add writes.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// How long work must last to end a promise. A chore or a single poll must not cause heartbeats.
const LASTING_WORK: Duration = Duration::from_secs(2);
/// With a shorter lease, a challenged instance could not answer in time.
pub(crate) const MIN_LEASE: Duration = Duration::from_secs(5);

/// The live rows of a consumer, from the view of one instance. The last variant that applies is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Company {
    #[default]
    Alone,
    /// The instance's own row is quiet.
    Quiet,
    /// Another instance has an ordinary row.
    Peer,
    /// Another instance has a quiet row, which this one must challenge.
    QuietPeer,
}

impl Company {
    /// Returns what one row that has not expired means to an instance.
    pub(crate) fn of_row(is_own: bool, is_quiet: bool) -> Self {
        match (is_own, is_quiet) {
            (true, false) => Self::Alone,
            (true, true) => Self::Quiet,
            (false, false) => Self::Peer,
            (false, true) => Self::QuietPeer,
        }
    }

    /// Returns whether the instance must challenge after this reading. `None` means that the read has failed.
    ///
    /// A challenge at startup is not enough, because a promise can arrive just after it.
    pub(crate) fn needs_challenge(company: Option<Self>) -> bool {
        company.is_none_or(|company| company == Self::QuietPeer)
    }
}

/// A write that makes a row quiet for [`PROMISE`]. Neither one revives a row that has recorded a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    First,
    /// Changes only a row that is still quiet, so that it cannot undo a challenge.
    Renewal,
}

/// Decides when one row is quiet. While it is not, its owner writes ordinary heartbeats, which end any promise.
#[derive(Debug)]
pub(crate) struct Quietness {
    is_allowed: bool,
    is_alone: bool,
    idle_since: Option<Instant>,
    working_since: Option<Instant>,
    /// Set while the row is quiet.
    renew_at: Option<Instant>,
}

impl Quietness {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { is_allowed: lease >= MIN_LEASE, is_alone: false, idle_since: None, working_since: None, renew_at: None }
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.renew_at.is_some()
    }

    pub(crate) fn renew_at(&self) -> Option<Instant> {
        self.renew_at
    }

    /// Records whether the owner has work at this moment, and returns whether that has lasted.
    pub(crate) fn has_lasting_work(&mut self, has_work: bool, now: Instant) -> bool {
        self.working_since = self.working_since.or(Some(now)).filter(|_| has_work);
        self.working_since.is_some_and(|since| now - since >= LASTING_WORK)
    }

    /// Records whether the owner has no work and nothing new to report. If it has either, it resumes its heartbeats.
    pub(crate) fn set_idle(&mut self, is_idle: bool, now: Instant) {
        if is_idle {
            self.idle_since.get_or_insert(now);
        } else {
            (self.idle_since, self.renew_at) = (None, None);
        }
    }

    /// Records a read that began after the last promise, or `None` if it has failed. Returns whether the promise has
    /// ended, in which case the owner must write a heartbeat at once.
    pub(crate) fn observe(&mut self, company: Option<Company>) -> bool {
        self.is_alone = company.is_some_and(|company| company <= Company::Quiet);
        let has_ended = self.is_quiet() && company != Some(Company::Quiet);
        if has_ended {
            (self.idle_since, self.renew_at) = (None, None);
        }
        has_ended
    }

    /// Returns the promise that is due, if any.
    pub(crate) fn next_promise(&self, now: Instant) -> Option<Promise> {
        if let Some(renew_at) = self.renew_at {
            return (renew_at <= now).then_some(Promise::Renewal);
        }
        let is_idle = self.idle_since.is_some_and(|since| now - since >= IDLE_AFTER);
        (self.is_allowed && self.is_alone && is_idle).then_some(Promise::First)
    }

    /// Records the result of a promise: when to renew it, or `None` if it may not have been written.
    pub(crate) fn finish_promise(&mut self, renew_at: Option<Instant>) {
        self.renew_at = renew_at;
        self.idle_since = self.idle_since.filter(|_| renew_at.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uninterrupted_work_lasts() {
        let (mut quietness, start) = (Quietness::new(MIN_LEASE), Instant::now());
        let samples = [(0, true), (1, false), (2, true), (3, true), (4, true), (5, false)];
        let lasts =
            samples.map(|(second, has_work)| quietness.has_lasting_work(has_work, start + Duration::from_secs(second)));
        assert_eq!(lasts, [false, false, false, false, true, false]);
    }
}
