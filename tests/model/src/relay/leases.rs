//! Renewing, claiming and releasing the lane.

use super::{OwnedLane, Renewal};
use crate::{mutation::Mutation, pair::Side, state::State};

impl State {
    /// Starts a renewal, from which the publish deadline is measured. Models `Leases::next_renewal`.
    pub(crate) fn request_renewal(&mut self, me: Side, is_surplus: bool) {
        let relay = &mut self.relays[me];
        let owned = relay.owned.map(|owned| OwnedLane { may_publish: true, ..owned });
        relay.renewal = Some(Renewal::Requested { owned, was_publishing: relay.is_publishing(), is_surplus });
    }

    /// Renews the lease or claims the lane in the database. Models `Lanes::renew` and `Lanes::claim`.
    ///
    /// The production relay claims in a separate step after handling the renewal, and excludes lanes that still have
    /// publishes in flight (`Leases::next_claim`). The model combines both steps, so it defers claiming a lost lane to
    /// the next renewal.
    pub(crate) fn execute_renewal(&mut self, me: Side, mutation: Option<Mutation>) {
        let renewal = &mut self.relays[me].renewal;
        let Some(Renewal::Requested { owned: requested, was_publishing, is_surplus }) = *renewal else { return };
        let lane = &mut self.tables.lane;
        let renewed = requested.filter(|owned| lane.renew(owned.fence));
        let has_lost = requested.is_some() && renewed.is_none();
        let mut owned = renewed.map(|owned| OwnedLane { is_draining: is_surplus, ..owned });
        // Publishes may have started under the lost lease after the renewal was requested.
        let may_be_publishing = was_publishing || (has_lost && mutation != Some(Mutation::ClaimWhilePublishing));
        if renewed.is_none() && !may_be_publishing && lane.can_be_claimed() {
            owned = Some(OwnedLane { fence: lane.claim(), may_publish: true, is_draining: false });
            if mutation == Some(Mutation::DropHoldsOnClaim) {
                self.tables.rows.iter_mut().for_each(|rows| rows.hold = None);
            }
        }
        *renewal = Some(Renewal::Executed { owned, has_lost });
    }

    /// Models `RelayState::on_renewed` and `RelayState::on_claimed`.
    pub(crate) fn on_renewed(&mut self, me: Side, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let Some(Renewal::Executed { owned, has_lost }) = relay.renewal.take() else { return };
        if has_lost {
            relay.remove_lane();
        }
        relay.is_unswept |= relay.owned.is_none() && owned.is_some();
        let counts_from_now = mutation == Some(Mutation::DeadlineFromResponse);
        relay.owned = owned.map(|owned| OwnedLane { may_publish: owned.may_publish || counts_from_now, ..owned });
        if relay.owned.is_some_and(|owned| owned.is_draining) {
            relay.evict_lane();
        }
    }

    /// Models `Lanes::release` and `RelayState::on_lanes_released`.
    pub(crate) fn release_lane(&mut self, me: Side) {
        let relay = &mut self.relays[me];
        if let Some(owned) = relay.owned {
            self.tables.lane.release(owned.fence);
            relay.remove_lane();
        }
    }

    /// Advances time past every lease and publish deadline, including those of renewals in flight.
    pub(crate) fn expire_leases(&mut self) {
        self.tables.lane.expire();
        for relay in self.relays.iter_mut() {
            let requested = relay.renewal.as_mut().and_then(Renewal::owned_mut);
            for owned in relay.owned.as_mut().into_iter().chain(requested) {
                owned.may_publish = false;
            }
        }
    }
}
