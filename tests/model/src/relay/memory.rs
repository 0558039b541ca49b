//! What a relay has in memory. A crash leaves nothing of it.

use super::{
    hold::{Holding, Question},
    mark::Completion,
    read::Reading,
    send::Flight,
};
use crate::{events::Events, pair::Pair};

/// The lane, as the relay believes to hold it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Held {
    pub(crate) fence: u8,
    /// `send_until` has not come.
    pub(crate) may_send: bool,
    /// More than the relay's share: the lane is emptied, then given back.
    pub(crate) is_draining: bool,
}

/// A round of renewing and claiming that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Round {
    /// The database has not answered.
    Asked {
        /// To be renewed.
        held: Option<Held>,
        /// Sends were in flight when it began.
        is_unsettled: bool,
        /// The relay has more than its share of all lanes.
        is_surplus: bool,
    },
    /// It has, and the relay has not heard of it.
    Answered {
        held: Option<Held>,
        /// The lease to be renewed was lost.
        has_lost: bool,
    },
}

impl Round {
    pub(crate) fn held(self) -> Option<Held> {
        match self {
            Self::Asked { held, .. } | Self::Answered { held, .. } => held,
        }
    }

    pub(crate) fn held_mut(&mut self) -> Option<&mut Held> {
        match self {
            Self::Asked { held, .. } | Self::Answered { held, .. } => held.as_mut(),
        }
    }
}

/// Whether rows of an aggregate are taken from a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Gate {
    #[default]
    Open,
    /// A hold is to be written.
    Closing,
    /// It was written after the read under way had begun.
    Closed,
}

/// The head of a hold, and the hold's time when it was looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Head {
    pub(crate) event: u8,
    pub(crate) seen: u8,
}

/// All that a relay knows of one aggregate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Line {
    /// To be sent, in sequence.
    pub(crate) waiting: Events,
    /// Which of them is the head of a hold.
    pub(crate) head: Option<Head>,
    /// Which of them have another payload by now.
    pub(crate) outdated: Events,
    pub(crate) in_flight: Option<Flight>,
    /// What a read leaves out: waiting, in flight, taken and not marked, or to be held.
    pub(crate) known: Events,
    /// Known no more since the last read began, which may bring them again.
    pub(crate) forgotten: Events,
    /// Acknowledged by the broker, to be marked.
    pub(crate) acknowledged: Events,
    /// Heads whose holds end when they are marked.
    pub(crate) heads: Events,
    /// Such heads, marked since the last look at the holds began.
    pub(crate) marked: Events,
    /// A head that was acknowledged: to be marked unless it was repaired.
    pub(crate) taken: Option<Head>,
    /// Rejected, its hold is to be written.
    pub(crate) holding: Option<Holding>,
    /// Met behind a hold, to be flagged.
    pub(crate) followers: Events,
    pub(crate) gate: Gate,
    /// The hold's head was published.
    pub(crate) is_to_release: bool,
    /// The last event taken in this pass.
    pub(crate) passed: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Relay {
    pub(crate) held: Option<Held>,
    pub(crate) lines: Pair<Line>,
    /// Where the next read goes on.
    pub(crate) cursor: u8,
    /// Flagged rows without a hold are to be looked for.
    pub(crate) is_unswept: bool,
    // Statements that were sent, and whose answers have not been heard.
    pub(crate) round: Option<Round>,
    pub(crate) reading: Option<Reading>,
    pub(crate) marking: Option<Completion>,
    pub(crate) question: Option<Question>,
}

impl Relay {
    pub(crate) fn is_current(&self, fence: u8) -> bool {
        self.held.is_some_and(|held| held.fence == fence)
    }

    /// The lane, if its events may be read and sent.
    pub(crate) fn open(&self) -> Option<Held> {
        self.held.filter(|held| !held.is_draining)
    }

    /// `Passes::forget`: reading starts anew, and a read that is under way is not trusted.
    pub(crate) fn forget_pass(&mut self) {
        self.restart_pass();
        if let Some(reading) = &mut self.reading {
            reading.is_outrun = true;
        }
    }

    pub(crate) fn restart_pass(&mut self) {
        self.cursor = 0;
        self.lines.iter_mut().for_each(|line| line.passed = 0);
    }

    /// `Engine::drop_waiting`: what waits is left to the next reader of the lane.
    pub(crate) fn drop_waiting(&mut self) {
        self.forget_pass();
        for line in self.lines.iter_mut() {
            line.known = line.known.without(line.waiting);
            line.heads = line.heads.and(line.known);
            (line.waiting, line.outdated, line.head) = (Events::default(), Events::default(), None);
        }
    }

    /// `Engine::lose`: nothing of the lane is sent or marked any more. What is in flight lands as it will.
    pub(crate) fn lose(&mut self) {
        self.held = None;
        self.is_unswept = false;
        self.forget_pass();
        for line in self.lines.iter_mut() {
            *line =
                Line { in_flight: line.in_flight, forgotten: line.forgotten, marked: line.marked, ..Line::default() };
        }
    }

    pub(crate) fn has_sends_in_flight(&self) -> bool {
        self.lines.iter().any(|line| line.in_flight.is_some())
    }

    /// Nothing of the lane is under way, so it can be given back.
    pub(crate) fn is_settled(&self) -> bool {
        self.marking.is_none() && !self.has_sends_in_flight() && self.lines.iter().all(|line| line.known.is_empty())
    }

    pub(crate) fn has_to_mark(&self) -> bool {
        self.marking.is_none() && self.lines.iter().any(|line| !line.acknowledged.is_empty())
    }

    pub(crate) fn answers_under_way(&self) -> usize {
        usize::from(self.round.is_some())
            + usize::from(self.reading.is_some())
            + usize::from(self.marking.is_some())
            + usize::from(self.question.is_some())
    }
}

impl Line {
    /// `Queue::forget`: its row is deleted, or left to a later read.
    pub(crate) fn forget(&mut self, event: u8) {
        if self.known.remove(event) {
            self.forgotten.insert(event);
        }
    }
}
