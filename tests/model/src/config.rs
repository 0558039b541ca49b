//! Bounds of the explored state space.

use std::fmt;

use crate::pair::Pair;

/// The workload and the optional faults of a check.
///
/// Crashes, lease expiry and broker outages are always enabled. Every enabled fault may occur any number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Config {
    /// The number of events per aggregate.
    pub(crate) events: Pair<u8>,
    /// The maximum number of rows per scan.
    pub(crate) scan_limit: u8,
    /// The first event takes the lowest position but may commit at any time.
    pub(crate) has_late_commit: bool,
    /// The broker may reject events, and an operator may repair them.
    pub(crate) has_rejections: bool,
    /// A relay may exceed its share of lanes and release this one.
    pub(crate) has_rebalancing: bool,
    /// A statement may take effect although the relay receives an error.
    pub(crate) has_lost_responses: bool,
    /// The maximum number of statements that may overlap other steps. With 0, every statement is atomic.
    pub(crate) max_overlapping: usize,
    /// Disables the reduction that discards the state of lost leases.
    pub(crate) keeps_stale_state: bool,
}

impl Config {
    /// Configurations that the tests check in seconds.
    pub const SMALL: [Self; 5] = [
        Self { has_rejections: true, max_overlapping: 1, keeps_stale_state: true, ..Self::one_aggregate(1) },
        Self::one_aggregate(2).with_all_faults(),
        Self { has_rejections: true, ..Self::two_aggregates(1, 1) },
        Self { has_late_commit: true, scan_limit: 1, ..Self::two_aggregates(2, 2) },
        Self { has_late_commit: true, scan_limit: 1, max_overlapping: 1, ..Self::two_aggregates(2, 1) },
    ];

    /// Configurations that take minutes in a release build.
    pub const LARGE: [Self; 7] = [
        Self { keeps_stale_state: true, max_overlapping: 2, ..Self::one_aggregate(1).with_all_faults() },
        Self::one_aggregate(3).with_all_faults(),
        Self { has_rejections: true, ..Self::two_aggregates(2, 2) },
        Self { has_rejections: true, max_overlapping: 1, ..Self::two_aggregates(2, 1) },
        Self { has_rejections: true, has_late_commit: true, scan_limit: 1, ..Self::two_aggregates(2, 1) },
        Self {
            has_rebalancing: true,
            has_late_commit: true,
            scan_limit: 1,
            max_overlapping: 1,
            ..Self::two_aggregates(2, 2)
        },
        Self { has_late_commit: true, scan_limit: 2, ..Self::two_aggregates(3, 3) },
    ];

    /// Returns a configuration with one aggregate and no optional faults.
    pub(crate) const fn one_aggregate(events: u8) -> Self {
        Self::two_aggregates(events, 0)
    }

    /// Returns a configuration with two aggregates and no optional faults.
    pub(crate) const fn two_aggregates(first: u8, second: u8) -> Self {
        Self {
            events: Pair(first, second),
            scan_limit: first + second + 1,
            has_late_commit: false,
            has_rejections: false,
            has_rebalancing: false,
            has_lost_responses: false,
            max_overlapping: 0,
            keeps_stale_state: false,
        }
    }

    const fn with_all_faults(self) -> Self {
        Self { has_rejections: true, has_rebalancing: true, has_lost_responses: true, max_overlapping: 1, ..self }
    }

    /// Returns whether a pass may need several scans.
    pub(crate) fn has_partial_scans(&self) -> bool {
        self.scan_limit <= self.events.0 + self.events.1
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} + {} events", self.events.0, self.events.1)?;
        if self.has_partial_scans() {
            write!(f, ", scan limit {}", self.scan_limit)?;
        }
        let options = [
            (self.has_late_commit, "late commit"),
            (self.has_rejections, "rejections and repairs"),
            (self.has_rebalancing, "rebalancing"),
            (self.has_lost_responses, "lost responses"),
            (self.keeps_stale_state, "stale state kept"),
        ];
        options.into_iter().filter(|(is_enabled, _)| *is_enabled).try_for_each(|(_, label)| write!(f, ", {label}"))?;
        write!(f, ", overlapping statements: {}", self.max_overlapping)
    }
}
