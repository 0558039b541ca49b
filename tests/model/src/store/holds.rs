//! The `outbox_holds` table, with one row per held aggregate.

use super::Rows;
use crate::events::Events;

/// Events released per transaction. Small enough that a release takes several steps.
const RELEASE_BATCH: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum HoldState {
    /// The head is retried when it is due, which may be at any step.
    Retrying,
    /// The head waits for a repair.
    Quarantined,
    /// The head was acknowledged, and events up to this sequence are released.
    Releasing(u8),
}

/// A row of `outbox_holds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Hold {
    pub(crate) head: u8,
    pub(crate) state: HoldState,
    /// Models `retry_at`, which the relay compares to detect a concurrent change.
    pub(crate) version: u8,
    /// Whether the head was repaired and the new payload has not been attempted.
    pub(crate) is_untried: bool,
}

impl Hold {
    /// Returns whether the hold keeps `event` from being admitted by a scan.
    pub(crate) fn blocks(self, event: u8) -> bool {
        let is_released = matches!(self.state, HoldState::Releasing(through) if event <= through);
        event >= self.head && !is_released
    }
}

impl Rows {
    fn set_hold_state(&mut self, state: HoldState) {
        if let Some(hold) = &mut self.hold {
            hold.state = state;
            hold.version += 1;
        }
    }

    /// Writes a hold if its head is still pending. Models `holds::write_failure`.
    pub(crate) fn hold(&mut self, head: u8, state: HoldState) {
        if self.pending.contains(head) {
            let version = self.hold.map_or(1, |hold| hold.version + 1);
            self.hold = Some(Hold { head, state, version, is_untried: false });
        }
    }

    /// Flags those of `events` that the hold blocks. Models `holds::flag`.
    pub(crate) fn flag(&mut self, events: Events) {
        let Some(hold) = self.hold else { return };
        for event in events.intersection(self.pending).iter().filter(|event| hold.blocks(*event)) {
            self.flagged.insert(event);
        }
    }

    /// Starts releasing the hold, or returns `false` if it has changed since `version`. Models `holds::confirm`.
    pub(crate) fn confirm(&mut self, head: u8, version: u8) -> bool {
        let is_unchanged =
            |hold: Hold| (hold.head, hold.version) == (head, version) && hold.state != HoldState::Quarantined;
        let is_confirmed = self.hold.is_some_and(is_unchanged);
        if is_confirmed {
            self.set_hold_state(HoldState::Releasing(head));
        }
        is_confirmed
    }

    /// Releases a batch of events after a completed head, and returns whether more remain. Models `holds::release`.
    pub(crate) fn release(&mut self, checks_head: bool) -> bool {
        let is_head_pending = self.hold.is_some_and(|hold| self.pending.contains(hold.head));
        if is_head_pending && checks_head {
            return false;
        }
        if let Some(Hold { head, state: HoldState::Retrying, .. }) = self.hold
            && !is_head_pending
        {
            self.set_hold_state(HoldState::Releasing(head));
        }
        let Some(Hold { state: HoldState::Releasing(through), .. }) = self.hold else { return false };
        let batch_end = through + RELEASE_BATCH;
        for event in through + 1..=batch_end {
            self.flagged.remove(event);
        }
        let has_more = self.flagged.last().is_some_and(|last| last > batch_end);
        self.hold = self.hold.filter(|_| has_more).map(|hold| Hold { state: HoldState::Releasing(batch_end), ..hold });
        has_more
    }

    /// Unflags rows that have no hold. Models `holds::sweep`.
    pub(crate) fn sweep(&mut self) {
        if self.hold.is_none() {
            self.flagged = Events::default();
        }
    }

    /// Replaces the head's payload and makes the hold due. Returns the head, or `None` if it cannot be repaired. Models
    /// `RepairTransaction`.
    pub(crate) fn repair(&mut self) -> Option<u8> {
        let is_repairable =
            |hold: &Hold| !matches!(hold.state, HoldState::Releasing(_)) && self.pending.contains(hold.head);
        let head = self.hold.filter(is_repairable)?.head;
        self.set_hold_state(HoldState::Retrying);
        self.hold = self.hold.map(|hold| Hold { is_untried: true, ..hold });
        self.replaced = Some(head);
        Some(head)
    }
}
