//! Checks what publishes the events: relays, the feed, timers and replication slots.

use std::time::Duration;

use chrono::SecondsFormat;

use super::{
    alert,
    finding::{Finding, STUCK_THRESHOLD, Severity, count, finding, passed},
};
use crate::{
    admin::status::Status,
    store::{
        outbox::owner::OTHER_BROKER,
        stats::{
            consumers::Inputs,
            overview::RelayInfo,
            slots::{SlotInfo, SlotState},
        },
    },
    telemetry::format_age,
};

/// A publishing delay that causes a warning. A healthy relay needs milliseconds.
const SLOW_THRESHOLD: Duration = Duration::from_secs(30);
/// A replication slot is reported once it uses this fraction of its retention limit.
const MAX_SLOT_RETENTION_USAGE: f64 = 0.75;
const MAX_SLOT_LAG_BYTES: u64 = 1 << 30;

/// Returns the consumers that read this outbox through a broker, if nothing publishes it.
pub(super) fn find_unserved(status: &Status, inputs: &[Inputs]) -> Vec<String> {
    let is_published = status.debezium_slot.is_some() || status.relays.iter().any(|relay| relay.is_live);
    let Some(producer_id) = status.producer_id.as_ref().filter(|_| !is_published) else { return Vec::new() };
    inputs.iter().filter(|one| one.needs_relay_of(producer_id)).map(|one| one.consumer.clone()).collect()
}

/// Reports on a feed that has a relay beside it.
pub(super) fn check_feed(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.has_relay_beside_feed && !status.uses_feed {
        let found = "the feed has no subscriptions, but still grows with every event";
        let remedy = "start a consumer of the database transport. If neither that nor a live stream is needed, \
            deploy the service with only its broker, and run `outbox retire feed --reason TEXT`";
        findings.push(finding("feed", Severity::Warning, found, remedy));
    }
    if let Some(since) = status.relay_since {
        // A replay until a rounded time would omit events.
        let since = since.to_rfc3339_opts(SecondsFormat::Micros, true);
        let found = format!("the relay publishes the events recorded since {since}; the broker may lack earlier ones");
        let remedy = format!(
            "if a consumer of the broker ran earlier, run `outbox verify --consumer NAME --repair --reason TEXT` on \
             its database, with `--outbox URL` for this one, and follow its advice; a replay cannot restore events \
             that precede a mid-stream join. If a new one needs them, start it from `Beginning`, and pass this \
             database to its `outbox` method or run \
             `outbox replay --to URL --consumer NAME --until {since}`"
        );
        findings.push(finding("feed", Severity::Note, found, &remedy));
    }
    findings
}

/// `unserved` are the consumers that wait for a relay.
pub(super) fn check_relays(status: &Status, unserved: &[String]) -> Vec<Finding> {
    if status.only_consumes {
        return vec![passed("relays", "not needed, because the outbox is unused")];
    }
    let describe = |name: &String| format!("consumer `{name}` reads this outbox through a broker, but no relay runs");
    if status.uses_only_feed() && !unserved.is_empty() {
        let remedy = "switch it to the feed, and keep any subscription that it has. Or deploy `publish_to`, and run \
            `outbox verify --consumer NAME --repair --reason TEXT`. If it is obsolete, run \
            `outbox consumers remove NAME --reason TEXT`";
        return unserved.iter().map(|name| finding("relays", Severity::Problem, describe(name), remedy)).collect();
    }
    if status.uses_only_feed() {
        return vec![passed("relays", "not needed with the database transport")];
    }
    let live = status.relays.iter().filter(|relay| relay.is_live).count();
    let free = status.lanes.iter().filter(|lane| lane.relay.is_none()).count();
    let is_stuck = status.backlog.oldest_ready > Some(STUCK_THRESHOLD);
    let mut findings = Vec::new();
    findings.push(if live == 0 {
        let severity = if status.backlog.pending > 0 { Severity::Problem } else { Severity::Note };
        let pending = count(status.backlog.pending, "event");
        let found = format!("no relay is running, with {pending} pending");
        let missing = if status.lacks_transport {
            let found = format!("no consumer has subscribed to this outbox, with {pending} pending");
            let remedy = "start a consumer of the database transport; if one has exited, check its logs. To publish \
                to a broker instead, start a relay";
            finding("transport", severity, found, remedy)
        } else if status.has_relay_beside_feed {
            let found = format!("{found} for the broker; consumers of the feed are not affected");
            let remedy = "start a relay, or a service with `publish_to`. Cleanup keeps these events until then. If the \
                broker is no longer needed, run `outbox retire relay --discard-backlog --reason TEXT`";
            finding("relays", severity.max(Severity::Warning), found, remedy)
        } else {
            let remedy = "start a relay, or a consumer of the database transport; if one has exited, check its logs";
            finding("relays", severity, found, remedy)
        };
        let is_needed = !status.lacks_transport || status.backlog.pending > 0;
        missing.raising_if(is_needed, alert::NO_RELAY, "").raising_if(is_stuck, alert::EVENTS_NOT_PUBLISHED, "")
    } else if free > 0 {
        let found = format!("no running relay has claimed {free} of the {} lanes", status.lanes.len());
        let remedy = if status.relays.iter().all(|relay| !relay.is_live || (relay.is_standby && relay.error.is_some()))
        {
            "fix the relays' errors, which are reported separately. A relay claims lanes once it can publish"
        } else {
            "check again after one lease period (15 s by default). If lanes remain unclaimed, a relay is disconnected \
             from the database or shutting down"
        };
        finding("relays", Severity::Warning, found, remedy).raising(alert::LANES_UNCLAIMED, "")
    } else {
        passed("relays", format!("{live} running, all {} lanes claimed", status.lanes.len()))
    });
    if status.has_relay_beside_feed || status.backlog.pending > 0 {
        let remedy = "start a relay, or switch the consumer to the feed";
        findings.extend(unserved.iter().map(|name| finding("relays", Severity::Warning, describe(name), remedy)));
    }
    findings.extend(status.relays.iter().filter_map(check_relay_error));
    if let Some(oldest) = status.backlog.oldest_ready.filter(|oldest| live > 0 && *oldest > SLOW_THRESHOLD) {
        let age = oldest.as_secs();
        let severity = if is_stuck { Severity::Problem } else { Severity::Warning };
        let found = format!("relays are running, but the oldest ready event has been pending for {age} s");
        let remedy = "watch the backlog with `outbox top`. If it does not shrink, the broker may be unavailable or \
            rejecting the credentials; check the relay's logs and health. Publishing resumes automatically, and no \
            events are lost";
        findings.push(finding("broker", severity, found, remedy).raising_if(is_stuck, alert::EVENTS_NOT_PUBLISHED, ""));
    }
    if live > status.lanes.len() {
        let found = format!("{live} relays share {} lanes", status.lanes.len());
        findings.push(finding("relays", Severity::Warning, found, "run at most one relay per lane"));
    }
    findings
}

/// Reports the pending events that wait for something other than a relay.
pub(super) fn check_backlog(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(oldest) = status.backlog.oldest_ready.filter(|age| status.uses_only_feed() && *age > STUCK_THRESHOLD) {
        // The check of each subscription reports how severe this is.
        let found = format!("the oldest event has been queued for {}", format_age(oldest));
        let remedy = "check that a consumer of the database transport is running, and check its logs";
        findings.push(finding("backlog", Severity::Note, found, remedy).raising(alert::EVENTS_NOT_PUBLISHED, ""));
    }
    if status.backlog.retrying() > 0 {
        let found = format!("publishing is being retried for {}", count(status.backlog.retrying(), "aggregate"));
        let remedy = "if this lasts, find the errors with `outbox events list --state retrying`";
        findings.push(finding("backlog", Severity::Note, found, remedy).raising(alert::EVENTS_RETRIED, ""));
    }
    if status.backlog.quarantined > 0 {
        let found = format!(
            "the outbox has {} that no relay could publish",
            count(status.backlog.quarantined, "quarantined event")
        );
        let quarantined = finding("quarantine", Severity::Problem, found, "run `outbox parked list`");
        findings.push(quarantined.raising(alert::EVENTS_QUARANTINED, ""));
    }
    findings
}

pub(super) fn check_timers(status: &Status) -> Option<Finding> {
    let overdue = status.backlog.overdue_timers;
    let remedy = "run `outbox timers list`. If it shows no errors, start the service, a relay or `outbox timers run`, \
                  and look for a long transaction that has locked the aggregate. A recurring timer needs a service \
                  that declares it; if its schedule was removed, run `outbox timers cancel TIMER_ID --reason TEXT`";
    let found = format!("the outbox has {}", count(overdue, "overdue timer"));
    (overdue > 0).then(|| finding("timers", Severity::Problem, found, remedy).raising(alert::TIMERS_OVERDUE, ""))
}

fn check_relay_error(relay: &RelayInfo) -> Option<Finding> {
    let id = &relay.relay;
    let error = relay.error.as_ref().filter(|_| relay.is_live)?;
    Some(if let Some((identities, _)) = error.split_once(OTHER_BROKER) {
        let found = format!("relay {id} cannot publish: its broker's identity is not the recorded one");
        let remedy = format!(
            "correct this relay's broker address: {identities}{OTHER_BROKER}. If the address is right, stop the relays \
             that use another one, run `outbox reset-owner --reason TEXT`, and then recover lost events with \
             `outbox verify --consumer NAME --repair --reason TEXT`"
        );
        finding("relays", Severity::Problem, found, &remedy)
    } else if relay.is_standby {
        let remedy = "check this relay's broker address, network and credentials. It claims lanes again automatically";
        finding("relays", Severity::Warning, format!("relay {id} has left its lanes to others"), remedy).quoting(error)
    } else {
        let remedy = "fix the cause, and publishing resumes automatically. If only some events fail, find them with \
            `outbox events list --state retrying`";
        finding("relays", Severity::Problem, format!("relay {id} cannot publish"), remedy).quoting(error)
    })
}

pub(super) fn check_slot(slot: &SlotInfo) -> Finding {
    let SlotInfo { name, state, lag_bytes, retained_bytes, .. } = slot;
    let lag = lag_bytes >> 20;
    let retained = retained_bytes >> 20;
    let found = format!("slot `{name}` is {state}, is {lag} MiB behind and retains {retained} MiB");
    let catch_up = "check the connector, and end long write transactions";
    let is_filling = slot.retention_usage() > MAX_SLOT_RETENTION_USAGE;
    let is_lagging = *lag_bytes > MAX_SLOT_LAG_BYTES;
    let worst = match state {
        SlotState::Lost | SlotState::Missing => {
            let remedy = "drop the slot if it exists, and start the connector so that it takes a new snapshot. Cleanup \
                          is paused until then";
            finding("slots", Severity::Problem, format!("slot `{name}` is {state}"), remedy)
                .raising(alert::SLOT_LOST, name)
        }
        _ if is_filling => {
            let found = format!("{found}, which is {:.0}% of its limit", slot.retention_usage() * 100.0);
            finding("slots", Severity::Problem, found, &format!("{catch_up}, or raise max_slot_wal_keep_size"))
        }
        SlotState::Inactive => {
            let remedy = "start the connector, or wait for its snapshot. Cleanup is paused until then";
            finding("slots", Severity::Problem, found, remedy)
        }
        SlotState::Active if is_lagging => finding("slots", Severity::Warning, found, catch_up),
        SlotState::Active if slot.headroom_bytes.is_none() => {
            let remedy = "set max_slot_wal_keep_size, so that a connector outage cannot fill the disk";
            finding("slots", Severity::Note, format!("{found}, without a limit"), remedy)
        }
        SlotState::Active => passed("slots", found),
    };
    // Each condition has its own alert, so that a connector that keeps restarting does not restart the lag's delay.
    worst
        .raising_if(is_filling, alert::SLOT_RETENTION_FILLS, name)
        .raising_if(*state == SlotState::Inactive, alert::SLOT_INACTIVE, name)
        .raising_if(is_lagging, alert::SLOT_LAGS, name)
}
