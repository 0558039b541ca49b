//! Checks the subscriptions of the database transport.

use std::time::Duration;

use super::finding::{Finding, STUCK_THRESHOLD, Severity, finding, passed};
use crate::{
    store::{
        inbox::{instances::ConsumerState, record::ConsumerProgress},
        stats::{consumers::ConsumerHealth, subscriptions::SubscriptionInfo},
    },
    telemetry::{format_age, shell_word},
};

/// A running consumer is reported once it has kept cleanup from deleting anything for this long.
const MAX_LOG_PROTECTION: Duration = Duration::from_hours(24);
const AFTER_REMOVAL: &str = "If you switch the consumer back to the feed after the removal, it waits if any of its \
    events have expired, even those that it has applied";

/// `health` is `None` if the consumer's inbox is in another database.
pub(super) fn check_subscription(subscription: &SubscriptionInfo, health: Option<&ConsumerHealth>) -> Finding {
    let SubscriptionInfo { consumer, backlog, instances, protects_log_for, .. } = subscription;
    let quoted = shell_word(consumer);
    let age = subscription.oldest.unwrap_or_default();
    let mut conditions = Vec::new();
    if *backlog > 0 {
        conditions.push(format!("has a backlog of {backlog} events, the oldest from {} ago", format_age(age)));
    }
    let retention = if let Some(time) = protects_log_for {
        conditions.push(format!("has protected the whole log for {}", format_age(*time)));
        "Cleanup deletes no events until it has caught up, regardless of the retention"
    } else {
        "Cleanup keeps its unread events and all later ones, regardless of the retention"
    };
    let condition = conditions.join(", and ");
    let protection = protects_log_for.unwrap_or_default();
    if *instances == 0 && health.is_some_and(ConsumerHealth::has_left_feed) {
        let found = format!("consumer `{consumer}` has switched to a broker, but still has a subscription to the feed");
        let remedy = format!(
            "once you no longer need to roll back, run `outbox subscriptions remove {quoted} --reason TEXT`. \
             Until then, cleanup keeps all events since the switch, regardless of the retention. {AFTER_REMOVAL}"
        );
        finding("subscriptions", Severity::Warning, found, &remedy)
    } else if *instances == 0 && !health.is_some_and(is_running_unconnected) && !conditions.is_empty() {
        let severity = if age.max(protection) > STUCK_THRESHOLD { Severity::Problem } else { Severity::Warning };
        let remedy = if health.is_some_and(|health| health.stopped_for.is_some()) {
            // The finding about its health suggests the same command, which also removes the subscription.
            format!("start it, or run `outbox consumers remove {quoted} --reason TEXT` if it is obsolete. {retention}")
        } else {
            format!(
                "start it, or run `outbox subscriptions remove {quoted} --reason TEXT` if it is obsolete or has \
                 caught up on a broker. {AFTER_REMOVAL}. {retention}"
            )
        };
        finding("subscriptions", severity, format!("consumer `{consumer}` is not running and {condition}"), &remedy)
    } else if age > STUCK_THRESHOLD || protection > MAX_LOG_PROTECTION {
        let action =
            if protects_log_for.is_some() || health.is_some_and(|health| health.is_projection || health.is_index) {
                "check its progress with `outbox consumers list`"
            } else {
                "check the consumer's health, or add instances"
            };
        let found = format!("consumer `{consumer}` {condition}");
        finding("subscriptions", Severity::Warning, found, &format!("{action}. {retention}"))
    } else {
        passed("subscriptions", format!("consumer `{consumer}` has a backlog of {backlog} events"))
    }
}

/// Returns whether the consumer is running in a state that needs no connection to its source.
///
/// A heartbeat alone is not enough: a consumer that has switched to a broker has abandoned its subscription.
fn is_running_unconnected(consumer: &ConsumerHealth) -> bool {
    match consumer.progress {
        ConsumerProgress::Halted { .. } | ConsumerProgress::Waiting { .. } | ConsumerProgress::CatchingUp { .. } => {
            !consumer.instances.is_empty()
        }
        _ => matches!(consumer.state, ConsumerState::Halted | ConsumerState::Waiting),
    }
}
