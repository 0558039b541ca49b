//! The transitions of the model.

use crate::{pair::Side, relay::Operation};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Step {
    /// A writer commits the next event of an aggregate.
    Commit(Side),
    /// Time advances past every lease.
    ExpireLeases,
    /// An operator repairs the held event of an aggregate.
    Repair(Side),
    /// A relay acts or receives a result.
    Relay(Side, Action),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    /// Executes a statement and handles its response in one step.
    Run(Statement),
    /// Starts a statement whose response arrives in a later step.
    Begin(Statement),
    /// The database executes a requested renewal or claim.
    ExecuteRenewal,
    /// Handles a statement's response.
    Receive(Response),
    /// Receives an error for a statement that took effect.
    Lose(Response),
    /// Releases a drained lane.
    ReleaseLane,
    /// Starts publishing the next event of an aggregate.
    Publish(Side),
    /// The broker acknowledges the event.
    Acknowledged(Side),
    /// The broker is unavailable, or its acknowledgement is lost.
    Unavailable(Side),
    /// The broker rejects the event.
    Rejected { aggregate: Side, is_permanent: bool },
    /// Shuts down and releases the lane.
    Stop,
    /// Crashes and restarts with empty memory.
    Crash,
}

/// A database request from a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Statement {
    /// Renews the lease or claims the lane. With `is_surplus`, the relay exceeds its share and starts draining the
    /// lane.
    Renewal { is_surplus: bool },
    /// Reads pending rows.
    Scan,
    /// Deletes the pending rows of acknowledged events.
    Complete,
    /// Reads or updates holds.
    Holds(Operation),
}

/// The kind of statement that a response belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Response {
    Renewal,
    Scan,
    Complete,
    Holds,
}
