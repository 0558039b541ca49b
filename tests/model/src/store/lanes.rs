//! Lane ownership, which expires by the database clock.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Claim {
    /// `claimed_by` is null.
    #[default]
    Free,
    /// `claim_until` is in the future.
    Active,
    /// `claim_until` has passed. Any relay may claim the lane; until one does, the owner may still renew.
    Expired,
}

/// A row of `outbox_lanes`. The fence is unique per claim, so it also identifies the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub(crate) claim: Claim,
    pub(crate) fence: u8,
}

impl Lane {
    /// Returns whether the lease with this fence still owns the lane.
    pub(crate) fn is_owned(self, fence: u8) -> bool {
        self.claim != Claim::Free && self.fence == fence
    }

    pub(crate) fn can_be_claimed(self) -> bool {
        self.claim != Claim::Active
    }

    pub(crate) fn claim(&mut self) -> u8 {
        self.claim = Claim::Active;
        self.fence += 1;
        self.fence
    }

    /// Extends the lease, or returns `false` if it was lost.
    pub(crate) fn renew(&mut self, fence: u8) -> bool {
        let is_owned = self.is_owned(fence);
        if is_owned {
            self.claim = Claim::Active;
        }
        is_owned
    }

    pub(crate) fn release(&mut self, fence: u8) {
        if self.is_owned(fence) {
            self.claim = Claim::Free;
        }
    }

    pub(crate) fn expire(&mut self) {
        if self.claim == Claim::Active {
            self.claim = Claim::Expired;
        }
    }
}
