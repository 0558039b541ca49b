//! Fault scenarios and the roles of the processes that they affect.

use std::fmt;

use outbox_runtime::testing::fault::FaultPoint;

use super::stack::Backends;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// A process aborts at this fault point.
    Point(FaultPoint),
    /// A writer aborts at this fault point of a transaction that several calls share.
    Group(FaultPoint),
    /// Random processes are killed at random times.
    Kills,
    /// A consumer, and with a broker also a relay, is suspended for longer than a lease, then resumed.
    Frozen,
    /// The database server is killed and restarted.
    Database,
    /// The broker is temporarily unavailable, and the relays are killed during the outage.
    Broker,
    /// Database connections are cut, delayed or half-closed.
    Network,
    /// Two writers, a relay and a consumer have clocks that are ten minutes ahead or behind.
    Clocks,
    /// The consumer is a projection, and a process aborts while it rebuilds that projection under traffic.
    Rebuild,
}

impl Scenario {
    pub fn all() -> Vec<Self> {
        let points = FaultPoint::ALL.iter().copied().map(Self::Point);
        let others = [Self::Kills, Self::Frozen, Self::Database, Self::Broker, Self::Network, Self::Clocks];
        let groups = [FaultPoint::BeforeCommit, FaultPoint::AfterCommit].map(Self::Group);
        points.chain(groups).chain(others).chain([Self::Rebuild]).collect()
    }

    /// Returns whether this fault interrupts consumers or redelivers events to them.
    pub fn affects_consumers(self) -> bool {
        use FaultPoint::{AfterAcknowledgement, AfterApply, AfterInbox, DuringReplay};
        match self {
            Self::Point(point) => matches!(point, AfterAcknowledgement | DuringReplay | AfterInbox | AfterApply),
            Self::Group(_) | Self::Clocks | Self::Rebuild => false,
            Self::Kills | Self::Frozen | Self::Database | Self::Broker | Self::Network => true,
        }
    }

    /// Returns whether the consumer subscribes after events have been published.
    pub fn catches_up(self) -> bool {
        matches!(self, Self::Point(FaultPoint::AfterSubscription | FaultPoint::DuringCatchUp))
    }

    /// Returns whether this fault interrupts work on the rows that the feed and the relays share.
    fn affects_fanout(self) -> bool {
        match self {
            Self::Point(point) => matches!(
                point,
                FaultPoint::AfterAcknowledgement
                    | FaultPoint::AfterCompletion
                    | FaultPoint::DuringHold
                    | FaultPoint::AfterHold
                    | FaultPoint::DuringRelease
                    | FaultPoint::DuringCleanup
                    | FaultPoint::AfterSubscription
                    | FaultPoint::DuringCatchUp
                    | FaultPoint::DuringFeedWrite
                    | FaultPoint::BeforeCursor
            ),
            Self::Group(_) | Self::Clocks | Self::Rebuild => false,
            Self::Kills | Self::Frozen | Self::Database | Self::Broker | Self::Network => true,
        }
    }

    /// Returns whether the matrix runs this scenario on `backends`.
    ///
    /// The database transport runs every scenario that needs no server or relay on SQLite, and the servers divide those
    /// that concern the transport itself. Kafka cannot run with clock skew, because librdkafka waits for wall-clock
    /// deadlines and libfaketime does not change the kernel's clock.
    pub fn supports(self, backends: Backends) -> bool {
        use FaultPoint::{AfterSubscription, BeforeCursor, DuringCatchUp, DuringFeedWrite};
        if self == Self::Rebuild {
            return matches!(backends, Backends::PostgresDatabase | Backends::PostgresNats | Backends::MariaRedis);
        }
        if matches!(self, Self::Group(_)) {
            // MySQL does not group writes, and the transport has no part in a group.
            return matches!(backends, Backends::SqliteDatabase | Backends::PostgresDatabase);
        }
        match backends {
            Backends::SqliteDatabase => match self {
                Self::Point(point) => !matches!(Role::for_point(point), Role::Relay | Role::Replayer),
                _ => self == Self::Kills,
            },
            Backends::PostgresDatabase => matches!(
                self,
                Self::Kills
                    | Self::Frozen
                    | Self::Database
                    | Self::Point(AfterSubscription | DuringFeedWrite | BeforeCursor)
            ),
            Backends::MariaDatabase => {
                matches!(
                    self,
                    Self::Kills | Self::Network | Self::Point(DuringCatchUp | DuringFeedWrite | BeforeCursor)
                )
            }
            Backends::SqliteFeedNats => {
                self.affects_fanout() && !matches!(self, Self::Frozen | Self::Database | Self::Network)
            }
            Backends::PostgresFeedKafka | Backends::MariaFeedRedis => self.affects_fanout(),
            Backends::PostgresKafka if self == Self::Clocks => false,
            _ => !matches!(self, Self::Point(AfterSubscription | DuringCatchUp | DuringFeedWrite | BeforeCursor)),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Point(point) => point.fmt(f),
            Self::Group(point) => write!(f, "group_{point}"),
            Self::Kills => f.write_str("kills"),
            Self::Frozen => f.write_str("frozen"),
            Self::Database => f.write_str("database"),
            Self::Broker => f.write_str("broker"),
            Self::Network => f.write_str("network"),
            Self::Clocks => f.write_str("clocks"),
            Self::Rebuild => f.write_str("rebuild"),
        }
    }
}

/// The job of a process in the pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Writer,
    Relay,
    Consumer,
    /// Consumes the feed beside the relays, in the producer's database.
    Reader,
    /// Runs the writer and the consumer in one process.
    All,
    /// Runs the migrations.
    Migrator,
    /// Replays all events.
    Replayer,
}

impl Role {
    /// Returns the role of the process that reaches `point`.
    pub fn for_point(point: FaultPoint) -> Self {
        match point {
            FaultPoint::DuringMigration => Self::Migrator,
            FaultPoint::DuringReplay => Self::Replayer,
            FaultPoint::BeforeCommit | FaultPoint::AfterCommit => Self::Writer,
            FaultPoint::AfterInbox
            | FaultPoint::AfterApply
            | FaultPoint::AfterSubscription
            | FaultPoint::DuringCatchUp
            | FaultPoint::DuringFeedWrite
            | FaultPoint::BeforeCursor => Self::Consumer,
            _ => Self::Relay,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Writer => "writer",
            Self::Relay => "relay",
            Self::Consumer => "consumer",
            Self::Reader => "reader",
            Self::All => "all",
            Self::Migrator => "migrator",
            Self::Replayer => "replayer",
        }
    }
}
