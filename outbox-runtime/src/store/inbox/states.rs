//! The enums of a consumer's record: its kind, its input, and its reasons to wait or to be incomplete.
//!
//! Releases overlap in a rollout, so each has an `Unknown` variant that keeps the value of a newer release.
//!
//! An instance cannot safely run a consumer whose kind or input it does not know, so it stands by from its next turn.
//! It recomputes an unknown reason to wait.

use std::{fmt, mem::discriminant};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::telemetry::shell_word;

const UNKNOWN_REASON: &str = "a newer release has stored the reason";

/// The kind of reader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    #[default]
    Consumer,
    Projection {
        order: Order,
    },
    Index,
    /// Instances of this release stand by.
    #[serde(untagged)]
    Unknown(Value),
}

impl Kind {
    /// Returns the name of the kind, with its article.
    pub(crate) fn noun(&self) -> &'static str {
        match self {
            Self::Consumer => "a consumer",
            Self::Projection { .. } => "a projection",
            Self::Index => "an index",
            Self::Unknown(_) => "an unknown kind of reader",
        }
    }

    /// Returns whether a reader of this kind may run as `other`. Only the order of a projection can change.
    pub(crate) fn can_become(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }

    /// Returns `None` unless this is a projection.
    pub(crate) fn order(&self) -> Option<Order> {
        match self {
            Self::Projection { order } => Some(*order),
            Self::Consumer | Self::Index | Self::Unknown(_) => None,
        }
    }
}

/// The order in which the latest release of a projection applies its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Order {
    Feed,
    Aggregate,
}

/// The source of a reader's live events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Input {
    #[default]
    Unsubscribed,
    Feed {
        producer_id: String,
        subscription: i64,
    },
    Broker {
        former_feed: Option<FormerFeed>,
    },
    /// Instances of this release stand by.
    #[serde(untagged)]
    Unknown(Value),
}

/// The feed that a reader on a broker has joined last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerFeed {
    pub(crate) producer_id: String,
    /// The subscription to which the reader can return without a catch-up.
    pub(crate) subscription: Option<i64>,
}

impl Input {
    pub(crate) fn is_subscribed(&self) -> bool {
        !matches!(self, Self::Unsubscribed)
    }

    pub(crate) fn is_broker(&self) -> bool {
        matches!(self, Self::Broker { .. })
    }

    /// Returns the ID of the current subscription to the feed.
    pub(crate) fn subscription(&self) -> Option<i64> {
        if let Self::Feed { subscription, .. } = self { Some(*subscription) } else { None }
    }

    /// See [`FormerFeed::subscription`].
    pub(crate) fn former_subscription(&self) -> Option<i64> {
        if let Self::Broker { former_feed: Some(feed) } = self { feed.subscription } else { None }
    }

    /// Returns the producer ID of the current or former feed.
    pub(crate) fn feed_producer(&self) -> Option<&String> {
        match self {
            Self::Feed { producer_id, .. } | Self::Broker { former_feed: Some(FormerFeed { producer_id, .. }) } => {
                Some(producer_id)
            }
            _ => None,
        }
    }

    /// Returns whether both have the same transport and subscription.
    pub(crate) fn is_same_source(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other) && self.subscription() == other.subscription()
    }

    /// Changes to a broker. See [`FormerFeed::subscription`] for the argument.
    pub(crate) fn switch_to_broker(&mut self, subscription: Option<i64>) {
        let former_feed = self.feed_producer().cloned().map(|producer_id| FormerFeed { producer_id, subscription });
        *self = Self::Broker { former_feed };
    }
}

/// Why a reader cannot begin, catch up or switch to a broker. Displays the problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WaitReason {
    NeedsStart,
    MissingLog {
        producer_id: String,
    },
    Expired {
        event_type: String,
        producer_id: String,
        remedy: ExpiryRemedy,
    },
    SwitchNeedsLog {
        producer_id: String,
    },
    SwitchNeedsRelay,
    /// The next instance that could take events replaces this with its own finding.
    #[serde(untagged)]
    Unknown(Value),
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsStart => f.write_str(
                "older events exist and it has no start; set `start_from` or run \
                 `outbox consumers start NAME --from START --reason TEXT`, or set `stored_as` if it had another \
                 name",
            ),
            Self::MissingLog { producer_id } => {
                write!(f, "the log of producer `{producer_id}` is missing; pass it to `outbox`")
            }
            Self::Expired { event_type, producer_id, remedy } => {
                write!(f, "`{event_type}` events have expired from the log of `{producer_id}`; {remedy}")
            }
            Self::SwitchNeedsLog { producer_id } => {
                write!(f, "it needs the log of producer `{producer_id}` to switch to a broker; pass it to `outbox`")
            }
            Self::SwitchNeedsRelay => f.write_str(
                "it cannot switch to a broker, because no relay publishes its outbox; add `publish_to` to that \
                 service. If it needs no further events of that outbox, run \
                 `outbox subscriptions remove NAME --reason TEXT`",
            ),
            Self::Unknown(value) => write!(f, "{UNKNOWN_REASON} {value}"),
        }
    }
}

/// How a reader can continue without expired events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExpiryRemedy {
    AcceptPartialHistory,
    RequestPartialRebuild,
    JoinMidStream,
    StartLater,
}

impl fmt::Display for ExpiryRemedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AcceptPartialHistory => {
                "`accept_partial_history` continues without them, but the projection then permanently lacks their \
                 data, unless you emit snapshot events"
            }
            Self::RequestPartialRebuild => {
                "`outbox consumers rebuild NAME --accept-partial-history --reason TEXT` continues without them, but \
                 the projection then permanently lacks their data, unless you emit snapshot events"
            }
            Self::JoinMidStream => "set `join_mid_stream` to continue without them",
            Self::StartLater => "choose a later start, or set `join_mid_stream` to continue without them",
        })
    }
}

/// Why one release of a projection waits for a declared table. Other releases may keep running meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TableConflict {
    Owned {
        table: String,
        owner: String,
    },
    /// The new projection `name` declares the table of `owner`.
    PossibleRename {
        table: String,
        owner: String,
        name: String,
    },
    NotEmpty {
        table: String,
    },
    /// The next instance that claims its tables replaces this with its own finding.
    #[serde(untagged)]
    Unknown(Value),
}

impl fmt::Display for TableConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Owned { table, owner } => write!(
                f,
                "table `{table}` belongs to projection `{owner}`; use another table, or release this one by removing \
                 `{owner}` or rebuilding it without the table"
            ),
            Self::PossibleRename { table, owner, name } => write!(
                f,
                "table `{table}` belongs to projection `{owner}`; if this is a rename, deploy \
                 `stored_as(\"{owner}\")` and then run `outbox consumers remove {quoted} --reason TEXT` to remove this \
                 waiting entry. Otherwise use another table, or release this one by removing `{owner}` or rebuilding \
                 it without the table",
                quoted = shell_word(name)
            ),
            Self::NotEmpty { table } => write!(
                f,
                "table `{table}` has rows, to which a new projection would add every event again; use a new table, or \
                 truncate this one if the log can restore it. For a seeded or shared table, use `unmanaged_tables`"
            ),
            Self::Unknown(value) => write!(f, "{UNKNOWN_REASON} {value}"),
        }
    }
}

/// Why a projection's tables lack earlier events, or have them in another order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RebuildReason {
    LostOrder,
    AddedTable {
        table: String,
    },
    AddedType {
        event_type: String,
    },
    AddedLog {
        producer_id: String,
    },
    /// Remains until a rebuild or a waiver.
    #[serde(untagged)]
    Unknown(Value),
}

impl fmt::Display for RebuildReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LostOrder => f.write_str("it has run with `order_by_aggregate`"),
            Self::AddedTable { table } => {
                write!(f, "table `{table}` was added later, was recreated, or has had another owner")
            }
            Self::AddedType { event_type } => write!(f, "`{event_type}` has events from before its handler was added"),
            Self::AddedLog { producer_id } => write!(f, "it has not read the earlier events of `{producer_id}`"),
            Self::Unknown(value) => write!(f, "{UNKNOWN_REASON} {value}"),
        }
    }
}

/// The logs without which a projection on a broker cannot know that it has every earlier event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MissingLog {
    All,
    Producer {
        producer_id: String,
    },
    /// Remains until a rebuild.
    #[serde(untagged)]
    Unknown(Value),
}

impl fmt::Display for MissingLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str(
                "it has read only what its broker retained; pass each producer's database to `outbox` and rebuild it",
            ),
            Self::Producer { producer_id } => {
                write!(f, "it has no log of producer `{producer_id}`; pass that to `outbox` and rebuild it")
            }
            Self::Unknown(value) => write!(f, "{UNKNOWN_REASON} {value}"),
        }
    }
}

/// Why an instance has not reset its projection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Refusal {
    Paused,
    NoLog,
    NoReset,
    Expired,
    MissingHandler(String),
    IncompleteHistory(String),
    NewerVersion(String),
    Reset(String),
    SeveralVersions(Vec<u32>),
    /// An atomic rebuild has rolled back at this event. This does not end a request, so it is never stored.
    FailedEvent(Uuid),
    #[serde(untagged)]
    Unknown(Value),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => f.write_str("cannot rebuild a paused projection; resume it first"),
            Self::NoLog => f.write_str("cannot rebuild without a log; pass the database of each producer to `outbox`"),
            Self::NoReset => f.write_str("cannot reset unmanaged tables; pass a function that resets them to `reset`"),
            Self::Expired => f.write_str("the request has expired"),
            Self::MissingHandler(name) => {
                write!(f, "cannot rebuild without a handler for `{name}`; add one, or call `drop_event_type`")
            }
            Self::IncompleteHistory(problem) | Self::NewerVersion(problem) => f.write_str(problem),
            Self::Reset(error) => write!(f, "failed to reset the projection; nothing was changed: {error}"),
            Self::SeveralVersions(versions) => {
                write!(f, "several versions are running: {versions:?}; finish the rollout first")
            }
            Self::FailedEvent(event_id) => {
                write!(f, "event {event_id} has failed, so the old rows remain; fix the handler or repair the event")
            }
            Self::Unknown(value) => write!(f, "{UNKNOWN_REASON} {value}"),
        }
    }
}
