//! Decides when a relay that cannot reach the broker leaves its lanes to relays that can.
//!
//! Heartbeats state whether each relay's broker is unavailable. If an outage affects all relays, no lane moves. An idle
//! relay counts as healthy until it has taken over and failed too.
//!
//! A relay without lanes has no events to probe with, so it claims its share again after a period that doubles.
//!
//! No relay takes over a valid lease. Standby and shutdown both set the relay's share to zero and use the ordinary
//! handover.

use std::time::Duration;

use tokio::time::Instant;

/// The first standby period, in leases.
const MIN_PERIOD: u32 = 4;
/// The longest standby period, in leases. An idle relay also stops reporting a failure after this time.
pub(super) const MAX_PERIOD: u32 = 32;

/// A relay's view of the broker, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BrokerHealth {
    Available,
    /// The last publish failed, but no events are waiting.
    Unavailable,
    /// Events are waiting.
    Stalled,
    /// Publishes have been failing long enough for other relays to report the same outage.
    Persistent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Active,
    /// Another relay appears healthier. A later renewal decides, which leaves time for a probe.
    Suspect,
    Standby {
        until: Instant,
    },
}

#[derive(Debug)]
pub(super) struct Standby {
    lease: Duration,
    role: Role,
    /// The length of the next standby period, in leases.
    period: u32,
}

impl Standby {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, role: Role::Active, period: MIN_PERIOD }
    }

    pub(super) fn role(&self) -> Role {
        self.role
    }

    pub(super) fn is_on_standby(&self) -> bool {
        matches!(self.role, Role::Standby { .. })
    }

    /// Updates the role. `has_healthy_peer` is whether another active relay can reach the broker.
    pub(super) fn on_renewed(&mut self, own: BrokerHealth, has_healthy_peer: bool, now: Instant) {
        self.role = match self.role {
            _ if !has_healthy_peer => Role::Active,
            Role::Standby { until } if now < until && own >= BrokerHealth::Unavailable => self.role,
            Role::Suspect if own == BrokerHealth::Persistent => {
                let until = now + self.lease * self.period;
                self.period = (self.period * 2).min(MAX_PERIOD);
                Role::Standby { until }
            }
            Role::Active | Role::Suspect if own >= BrokerHealth::Stalled => Role::Suspect,
            _ => Role::Active,
        };
    }

    pub(super) fn on_recovered(&mut self) {
        self.period = MIN_PERIOD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(15);
    const DOWN: BrokerHealth = BrokerHealth::Persistent;
    const IDLE: BrokerHealth = BrokerHealth::Unavailable;

    fn hands_over(standby: &mut Standby, own: BrokerHealth, has_healthy_peer: bool, now: Instant) -> bool {
        standby.on_renewed(own, has_healthy_peer, now);
        assert!(!standby.is_on_standby(), "one renewal must not be enough");
        standby.on_renewed(own, has_healthy_peer, now);
        standby.is_on_standby()
    }

    #[test]
    fn only_a_persistent_local_outage_causes_a_handover() {
        for (own, has_healthy_peer, expected) in
            [(DOWN, true, true), (DOWN, false, false), (IDLE, true, false), (BrokerHealth::Stalled, true, false)]
        {
            let result = hands_over(&mut Standby::new(LEASE), own, has_healthy_peer, Instant::now());
            assert_eq!(result, expected, "{own:?}, {has_healthy_peer}");
        }
    }

    #[test]
    fn standby_ends_once_no_peer_is_healthier() {
        for (own, has_healthy_peer) in [(IDLE, false), (BrokerHealth::Available, true)] {
            let mut standby = Standby::new(LEASE);
            let now = Instant::now();
            assert!(hands_over(&mut standby, DOWN, true, now));
            standby.on_renewed(own, has_healthy_peer, now);
            assert_eq!(standby.role(), Role::Active, "{own:?}, {has_healthy_peer}");
        }
    }

    #[test]
    fn period_doubles_until_the_broker_recovers() {
        let mut standby = Standby::new(LEASE);
        let mut now = Instant::now();
        for _ in 0..2 {
            for leases in [4, 8, 16, 32, 32] {
                assert!(hands_over(&mut standby, DOWN, true, now));
                for elapsed in 1..=leases {
                    now += LEASE;
                    standby.on_renewed(IDLE, true, now);
                    assert_eq!(standby.is_on_standby(), elapsed < leases);
                }
            }
            standby.on_recovered();
        }
    }
}
