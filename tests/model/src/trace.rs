//! Formats the steps of a counterexample. Events are named by aggregate and sequence, such as `A1`.

use crate::{
    events::Events,
    pair::{Pair, Side},
    relay::{Operation, OwnedLane, Relay, Renewal},
    state::State,
    step::{Action, Response, Statement, Step},
};

/// Describes the step between two states.
pub(crate) fn describe(before: &State, step: Step, after: &State) -> String {
    match step {
        Step::Commit(side) => format!("{side:?}{} is committed", after.tables.rows[side].logged),
        Step::ExpireLeases => "all leases expire".into(),
        Step::Repair(side) => {
            let head = before.tables.rows[side].hold.map_or(0, |hold| hold.head);
            format!("an operator repairs {side:?}{head}")
        }
        Step::Relay(me, action) => {
            let name = before.name_of(me);
            let number = if name == Side::A { 1 } else { 2 };
            let description = describe_action(&before.relays[me], action, &after.relays[after.name_of(name)]);
            format!("relay {number} {description}")
        }
    }
}

fn describe_action(before: &Relay, action: Action, after: &Relay) -> String {
    let in_flight = |side: Side| {
        let attempt = before.queues[side].in_flight.or(after.queues[side].in_flight);
        format!("{side:?}{}", attempt.map_or(0, |attempt| attempt.event))
    };
    match action {
        Action::Run(Statement::Renewal { .. }) => describe_renewal(before.owned, after.owned, false).into(),
        Action::ExecuteRenewal => {
            let has_lost = matches!(after.renewal, Some(Renewal::Executed { has_lost: true, .. }));
            let [requested, executed] = [before.renewal, after.renewal].map(|renewal| renewal.and_then(Renewal::owned));
            format!("{} (response pending)", describe_renewal(requested, executed, has_lost))
        }
        Action::Receive(Response::Renewal) => "receives the lease result".into(),
        Action::Run(Statement::Scan) => {
            format!("scans {}", added(before, after, |relay| per_queue(relay, |queue| queue.queued)))
        }
        Action::Run(statement) => describe_statement(before, statement),
        Action::Begin(Statement::Scan) => {
            let found = after.scan.map_or(Pair::default(), |scan| scan.found.rows);
            format!("scans {} (response pending)", list(found))
        }
        Action::Begin(statement) => format!("{} (response pending)", describe_statement(before, statement)),
        Action::Receive(Response::Scan) => {
            format!(
                "receives the scan result and admits {}",
                added(before, after, |relay| per_queue(relay, |queue| queue.queued))
            )
        }
        Action::Receive(Response::Complete) => "receives the completion result".into(),
        Action::Receive(Response::Holds) => "receives the result of the hold operation".into(),
        Action::Lose(_) => "loses the response and will retry".into(),
        Action::ReleaseLane => "releases the lane".into(),
        Action::Publish(side) => format!("starts publishing {}", in_flight(side)),
        Action::Acknowledged(side) => format!("receives an acknowledgement for {}", in_flight(side)),
        Action::Unavailable(side) => format!("receives no acknowledgement for {}", in_flight(side)),
        Action::Rejected { aggregate, is_permanent } => {
            let suffix = if is_permanent { " (permanent)" } else { "" };
            format!("receives a rejection for {}{suffix}", in_flight(aggregate))
        }
        Action::Stop => "shuts down and releases the lane".into(),
        Action::Crash => "crashes and restarts".into(),
    }
}

fn describe_renewal(before: Option<OwnedLane>, after: Option<OwnedLane>, has_lost: bool) -> &'static str {
    match (before, after) {
        (None, None) => "fails to claim the lane",
        (None, Some(_)) => "claims the lane",
        (Some(_), None) => "has lost its lease",
        (Some(_), Some(_)) if has_lost => "has lost its lease and claims the lane again",
        (Some(_), Some(owned)) if owned.is_draining => "renews its lease and starts draining the lane",
        (Some(_), Some(_)) => "renews its lease",
    }
}

fn describe_statement(before: &Relay, statement: Statement) -> String {
    match statement {
        Statement::Renewal { .. } if before.owned.is_some() => "requests a lease renewal".into(),
        Statement::Renewal { .. } => "requests the lane".into(),
        Statement::Scan => "scans".into(),
        Statement::Complete => format!("completes {}", list(per_queue(before, |queue| queue.acknowledged))),
        Statement::Holds(Operation::Confirm) => "confirms the acknowledged heads".into(),
        Statement::Holds(Operation::Write) => {
            let events =
                per_queue(before, |queue| queue.pending_hold.map_or(queue.blocked, |pending_hold| pending_hold.events));
            format!("holds {}", list(events))
        }
        Statement::Holds(Operation::Release(side)) => format!("releases the hold of {side:?}"),
        Statement::Holds(Operation::Sweep) => "unflags rows that have no hold".into(),
        Statement::Holds(Operation::Poll) => "polls for due holds".into(),
    }
}

fn per_queue(relay: &Relay, events: fn(&crate::relay::AggregateQueue) -> Events) -> Pair<Events> {
    Pair(events(&relay.queues.0), events(&relay.queues.1))
}

fn added(before: &Relay, after: &Relay, select: fn(&Relay) -> Pair<Events>) -> String {
    let (before, after) = (select(before), select(after));
    list(Pair(after.0.without(before.0), after.1.without(before.1)))
}

fn list(events: Pair<Events>) -> String {
    let names =
        Side::BOTH.into_iter().flat_map(|side| events[side].iter().map(move |event| format!("{side:?}{event}")));
    let names: Vec<String> = names.collect();
    if names.is_empty() { "nothing".into() } else { names.join(", ") }
}
