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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WaitReason {
    #[strum(to_string = "older events exist and it has no start; set `start_from` or run \
                     `outbox consumers start NAME --from START --reason TEXT`, or set `stored_as` if it had another \
                     name")]
    NeedsStart,
    #[strum(to_string = "the log of producer `{producer_id}` is missing; pass it to `outbox`")]
    MissingLog { producer_id: String },
    #[strum(to_string = "`{event_type}` events have expired from the log of `{producer_id}`; {remedy}")]
    Expired { event_type: String, producer_id: String, remedy: ExpiryRemedy },
    #[strum(to_string = "it needs the log of producer `{producer_id}` to switch to a broker; pass it to `outbox`")]
    SwitchNeedsLog { producer_id: String },
    #[strum(
        to_string = "it cannot switch to a broker, because no relay publishes its outbox; add `publish_to` to that \
                     service. If it needs no further events of that outbox, run \
                     `outbox subscriptions remove NAME --reason TEXT`"
    )]
    SwitchNeedsRelay,
    /// The next instance that could take events replaces this with its own finding.
    #[serde(untagged)]
    #[strum(to_string = "{UNKNOWN_REASON} {0}")]
    Unknown(Value),
}

/// How a reader can continue without expired events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExpiryRemedy {
    #[strum(
        to_string = "`accept_partial_history` continues without them, but the projection then permanently lacks their \
                     data, unless you emit snapshot events"
    )]
    AcceptPartialHistory,
    #[strum(
        to_string = "`outbox consumers rebuild NAME --accept-partial-history --reason TEXT` continues without them, \
                     but the projection then permanently lacks their data, unless you emit snapshot events"
    )]
    RequestPartialRebuild,
    #[strum(to_string = "set `join_mid_stream` to continue without them")]
    JoinMidStream,
    #[strum(to_string = "choose a later start, or set `join_mid_stream` to continue without them")]
    StartLater,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RebuildReason {
    #[strum(to_string = "it has run with `order_by_aggregate`")]
    LostOrder,
    #[strum(to_string = "table `{table}` was added later, was recreated, or has had another owner")]
    AddedTable { table: String },
    #[strum(to_string = "`{event_type}` has events from before its handler was added")]
    AddedType { event_type: String },
    #[strum(to_string = "it has not read the earlier events of `{producer_id}`")]
    AddedLog { producer_id: String },
    /// Remains until a rebuild or a waiver.
    #[serde(untagged)]
    #[strum(to_string = "{UNKNOWN_REASON} {0}")]
    Unknown(Value),
}

/// The logs without which a projection on a broker cannot know that it has every earlier event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MissingLog {
    #[strum(
        to_string = "it has read only what its broker retained; pass each producer's database to `outbox` and rebuild \
                     it"
    )]
    All,
    #[strum(to_string = "it has no log of producer `{producer_id}`; pass that to `outbox` and rebuild it")]
    Producer { producer_id: String },
    /// Remains until a rebuild.
    #[serde(untagged)]
    #[strum(to_string = "{UNKNOWN_REASON} {0}")]
    Unknown(Value),
}

/// Why an instance has not reset its projection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Refusal {
    #[strum(to_string = "cannot rebuild a paused projection; resume it first")]
    Paused,
    #[strum(to_string = "cannot rebuild without a log; pass the database of each producer to `outbox`")]
    NoLog,
    #[strum(to_string = "cannot reset unmanaged tables; pass a function that resets them to `reset`")]
    NoReset,
    #[strum(to_string = "the request has expired")]
    Expired,
    #[strum(to_string = "cannot rebuild without a handler for `{0}`; add one, or call `drop_event_type`")]
    MissingHandler(String),
    #[strum(transparent)]
    IncompleteHistory(String),
    #[strum(transparent)]
    NewerVersion(String),
    #[strum(to_string = "failed to reset the projection; nothing was changed: {0}")]
    Reset(String),
    #[strum(to_string = "several versions are running: {0:?}; finish the rollout first")]
    SeveralVersions(Vec<u32>),
    /// An atomic rebuild has rolled back at this event. This does not end a request, so it is never stored.
    #[strum(to_string = "event {0} has failed, so the old rows remain; fix the handler or repair the event")]
    FailedEvent(Uuid),
    #[serde(untagged)]
    #[strum(to_string = "{UNKNOWN_REASON} {0}")]
    Unknown(Value),
}
