//! The properties that must hold in every state.

use std::fmt;

/// A checked property of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Invariant {
    /// Events of one aggregate are published in order (INV-5).
    Order,
    /// A relay starts no publish after a takeover (INV-5).
    Lease,
    /// Only acknowledged events are completed (INV-3).
    Delivery,
    /// A repair is never overwritten before it is attempted (INV-6).
    Repair,
    /// Every pending event is eventually published or blocked by a quarantine (INV-3).
    Progress,
}

impl Invariant {
    /// Every invariant.
    pub const ALL: [Self; 5] = [Self::Order, Self::Lease, Self::Delivery, Self::Repair, Self::Progress];

    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Order => "an event is published only after its predecessor was acknowledged",
            Self::Lease => "no publish starts on a lane that another relay has claimed since",
            Self::Delivery => "a pending row is deleted only after the broker acknowledged its latest payload",
            Self::Repair => "a repaired event is attempted before it is held again",
            Self::Progress => "the surviving relays publish every pending event that no quarantine blocks",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description())
    }
}
