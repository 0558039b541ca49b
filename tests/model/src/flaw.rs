//! Rules that can be left out, to see that the model notices.

use std::fmt;

use crate::size::Size;

/// A rule that is not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// Completion does not ask whether the lease stands.
    NoFence,
    /// Sending does not ask whether the lease is over.
    NoTimeLimit,
    /// The time for sending is counted from the database's answer.
    TimeFromAnswer,
    /// An event is marked when it is sent.
    MarkedWhenSent,
    /// Holds end with the lease of the relay that has written them.
    HoldIsForgotten,
    /// A read is trusted that began before a hold was written.
    NoGate,
    /// A read is trusted although memory was emptied while it was under way.
    OutrunReadIsTrusted,
    /// Behind the cursor nobody looks whether the event before is pending.
    NoDoubts,
    /// A hold that is written twice, since the first answer was lost, takes back a repair.
    HoldIsWrittenOver,
    /// What stands behind a head is let go although the head is pending.
    ReleasedWhilePending,
    /// An answer that belongs to a lost lease takes events out of memory that were read under the next one.
    LateAnswerForgets,
    /// A lane is claimed in the round that finds it lost, though sends may have begun since the round did.
    LostIsClaimedAtOnce,
}

impl Flaw {
    /// All of them; the runtime has none.
    pub const ALL: [Self; 12] = [
        Self::NoFence,
        Self::NoTimeLimit,
        Self::TimeFromAnswer,
        Self::MarkedWhenSent,
        Self::HoldIsForgotten,
        Self::NoGate,
        Self::OutrunReadIsTrusted,
        Self::NoDoubts,
        Self::HoldIsWrittenOver,
        Self::ReleasedWhilePending,
        Self::LateAnswerForgets,
        Self::LostIsClaimedAtOnce,
    ];

    const fn text(self) -> &'static str {
        match self {
            Self::NoFence => "marking does not ask whether the lease stands",
            Self::NoTimeLimit => "sending does not ask whether the lease is over",
            Self::TimeFromAnswer => "the time for sending is counted from the database's answer",
            Self::MarkedWhenSent => "an event is marked when it is sent",
            Self::HoldIsForgotten => "holds end with the lease of the relay that has written them",
            Self::NoGate => "a read is trusted that began before a hold was written",
            Self::OutrunReadIsTrusted => "a read is trusted although memory was emptied while it was under way",
            Self::NoDoubts => "behind the cursor nobody looks whether the event before is pending",
            Self::HoldIsWrittenOver => "a hold that is written twice takes back a repair",
            Self::ReleasedWhilePending => "what stands behind a head is let go although the head is pending",
            Self::LateAnswerForgets => {
                "an answer of a lost lease takes events out of memory that were read under the next one"
            }
            Self::LostIsClaimedAtOnce => "a lane is claimed in the round that finds it lost",
        }
    }

    /// It leaves something pending for ever.
    pub(crate) const fn stops_progress(self) -> bool {
        matches!(self, Self::ReleasedWhilePending)
    }

    /// Where it shows with few states. Whatever the rule makes useless is kept there.
    pub const fn size(self) -> Size {
        let one = Size { keeps_lost: true, ..Size::of_one(1) };
        let two = Size { keeps_lost: true, ..Size::of_one(2) };
        match self {
            Self::NoTimeLimit | Self::MarkedWhenSent => one,
            Self::NoFence => Size { has_rejections: true, ..one },
            Self::TimeFromAnswer => Size { answers_under_way: 1, ..one },
            Self::HoldIsForgotten => Size { has_rejections: true, ..two },
            Self::NoGate => Size { has_rejections: true, answers_under_way: 1, ..two },
            Self::OutrunReadIsTrusted => Size { has_surplus: true, answers_under_way: 1, ..two },
            Self::NoDoubts => Size { keeps_lost: true, has_late_commit: true, rows_per_read: 1, ..Size::of_both(2, 1) },
            Self::HoldIsWrittenOver => {
                Size { has_rejections: true, has_lost_answers: true, answers_under_way: 1, ..one }
            }
            Self::ReleasedWhilePending => {
                Size { has_rejections: true, has_lost_answers: true, answers_under_way: 1, ..Size::of_one(2) }
            }
            Self::LateAnswerForgets | Self::LostIsClaimedAtOnce => {
                Size { has_rejections: true, answers_under_way: 1, ..one }
            }
        }
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
