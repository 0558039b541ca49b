//! What happens to a line.

use std::fmt;

use outbox_runtime::testing::fault::FaultPoint;

use super::stack::Place;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A process is killed where it is most awkward.
    Point(FaultPoint),
    /// Any process, at any time.
    Kills,
    /// Relays and consumers are stopped for longer than a lease, and go on.
    Frozen,
    /// The database server ends at once, and is started again.
    Database,
    /// The broker is away for some time.
    Broker,
    /// The ways to the databases are cut, slow, or open in one direction only.
    Network,
    /// Two writers and a relay whose clocks are ten minutes off, each in its own direction.
    Clocks,
}

impl Trouble {
    pub fn all() -> Vec<Self> {
        let points = FaultPoint::ALL.into_iter().map(Self::Point);
        points.chain([Self::Kills, Self::Frozen, Self::Database, Self::Broker, Self::Network, Self::Clocks]).collect()
    }

    /// Returns whether this fault interrupts consumers or redelivers events to them.
    pub fn affects_consumers(self) -> bool {
        use FaultPoint::{AfterAcknowledgement, AfterApply, AfterInbox, DuringReplay};
        match self {
            Self::Point(point) => matches!(point, AfterAcknowledgement | DuringReplay | AfterInbox | AfterApply),
            Self::Clocks => false,
            Self::Kills | Self::Frozen | Self::Database | Self::Broker | Self::Network => true,
        }
    }

    /// `SQLite` is a file, and one process is everything there. librdkafka waits until a time of day, which a false clock changes for the
    /// program and not for the kernel.
    pub fn fits(self, place: Place) -> bool {
        if self == Self::Clocks && place == Place::PostgresKafka {
            return false;
        }
        place != Place::SqliteLocal
            || !matches!(
                self,
                Self::Database
                    | Self::Broker
                    | Self::Network
                    | Self::Clocks
                    | Self::Frozen
                    | Self::Point(FaultPoint::DuringReplay)
            )
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Point(point) => point.fmt(f),
            Self::Kills => f.write_str("kills"),
            Self::Frozen => f.write_str("frozen"),
            Self::Database => f.write_str("database"),
            Self::Broker => f.write_str("broker"),
            Self::Network => f.write_str("network"),
            Self::Clocks => f.write_str("clocks"),
        }
    }
}

/// The part of a line that a process has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Writer,
    Relay,
    Consumer,
    /// Everything in one process.
    All,
    /// Makes the tables.
    Migrator,
    /// Sends everything once more.
    Replayer,
}

impl Role {
    /// Whose code has this point.
    pub fn of(point: FaultPoint, place: Place) -> Self {
        match point {
            FaultPoint::DuringMigration => Self::Migrator,
            FaultPoint::DuringReplay => Self::Replayer,
            _ if place == Place::SqliteLocal => Self::All,
            FaultPoint::BeforeCommit | FaultPoint::AfterCommit => Self::Writer,
            FaultPoint::AfterInbox | FaultPoint::AfterApply => Self::Consumer,
            _ => Self::Relay,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Writer => "writer",
            Self::Relay => "relay",
            Self::Consumer => "consumer",
            Self::All => "all",
            Self::Migrator => "migrator",
            Self::Replayer => "replayer",
        }
    }
}
