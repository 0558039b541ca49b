//! `outbox subscriptions`.

use std::fmt::Write as _;

use clap::Subcommand;
use outbox_runtime::admin::{self, AdminError, unstable::SubscriptionInfo};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    error::CliError,
    names,
    options::{RepairArgs, example},
    output::{Output, escape, format_age, plural, table},
    prompt::confirm,
};

const AFTER_SWITCH: &str = "A consumer that has finished switching to the broker loses no events. If you switch it \
    back to the feed after the removal, it waits if any of its events have expired.";

#[derive(Debug, Subcommand)]
pub(super) enum SubscriptionsCommand {
    /// List subscriptions with their backlog
    #[command(after_help = example("subscriptions list"))]
    List,
    /// Remove the subscription of a stopped consumer and discard its backlog
    #[command(after_help = example(r#"subscriptions remove billing --reason "service retired""#))]
    Remove {
        /// Name of the consumer
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
}

pub(super) async fn run(db: &DatabaseConnection, command: &SubscriptionsCommand) -> Result<Output, CliError> {
    let subscriptions = admin::unstable::subscriptions(db).await?;
    match command {
        SubscriptionsCommand::List if subscriptions.is_empty() => Ok(Output::new("No subscriptions.", json!([]))),
        SubscriptionsCommand::List => Ok(list(db, &subscriptions).await),
        SubscriptionsCommand::Remove { consumer, args } => {
            let is_known = subscriptions.iter().any(|subscription| subscription.consumer == *consumer);
            let name = if is_known { consumer.clone() } else { names::first_name(db, consumer).await };
            remove(db, &subscriptions, &name, args).await
        }
    }
}

/// A paused consumer keeps its instances, so the table alone would suggest that it is running.
async fn list(db: &DatabaseConnection, subscriptions: &[SubscriptionInfo]) -> Output {
    let mut text = to_text(subscriptions);
    // The database may have no inbox, or the role may be unable to read it.
    for consumer in admin::consumer_health(db).await.unwrap_or_default() {
        if let Some(time) = consumer.paused_for
            && subscriptions.iter().any(|subscription| subscription.consumer == consumer.name)
        {
            let _ = write!(text, "\n\nConsumer `{}` has been paused for {}.", escape(&consumer.name), format_age(time));
        }
    }
    Output::new(text, to_json(subscriptions))
}

async fn remove(
    db: &DatabaseConnection,
    subscriptions: &[SubscriptionInfo],
    consumer: &str,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let backlog = match subscriptions.iter().find(|subscription| subscription.consumer == consumer) {
        // The removal itself first asks a quiet instance whether it is alive.
        Some(found) if found.instances > 0 && dry_run => return Err(AdminError::subscription_in_use(consumer).into()),
        Some(found) => found.backlog,
        None => {
            let known = subscriptions.iter().map(|subscription| subscription.consumer.clone()).collect();
            let cause = admin::unstable::spelling::of_name("consumer", consumer, &known);
            return Err(names::with_causes(AdminError::not_subscribed(consumer).to_string(), cause));
        }
    };
    // The inbox may be in another database, so it is unknown whether the consumer has switched.
    let has_broker = admin::unstable::status(db).await?.has_relay_beside_feed;
    let describe = |verb: &str, count| {
        let events = plural(count, "event", "events");
        if has_broker {
            format!("the subscription of `{consumer}`, with {events} unread in the feed")
        } else {
            format!("the subscription of `{consumer}` and {verb} {events}")
        }
    };
    let note = if has_broker { format!(" {AFTER_SWITCH}") } else { String::new() };
    let (text, discarded) = if dry_run {
        (format!("Would remove {}.{note}", describe("discard", backlog)), backlog)
    } else {
        confirm(format!("{note} Remove {}?", describe("discard", backlog)).trim_start(), args.yes)?;
        let discarded = admin::unstable::unsubscribe(db, consumer, args.audit()).await?;
        (format!("Removed {}.{note}", describe("discarded", discarded)), discarded)
    };
    Ok(Output::new(text, json!({ "consumer": consumer, "discarded": discarded, "dry_run": dry_run })))
}

pub(super) fn to_text(subscriptions: &[SubscriptionInfo]) -> String {
    let rows = subscriptions.iter().map(|subscription| {
        let SubscriptionInfo { consumer, backlog, oldest, instances, .. } = subscription;
        let oldest = oldest.map_or_else(|| "-".to_owned(), format_age);
        vec![consumer.clone(), instances.to_string(), backlog.to_string(), oldest]
    });
    table(&["SUBSCRIPTION", "INSTANCES", "BACKLOG", "OLDEST"], rows)
}

pub(super) fn to_json(subscriptions: &[SubscriptionInfo]) -> Value {
    let entries = subscriptions.iter().map(|subscription| {
        json!({
            "consumer": subscription.consumer,
            "instances": subscription.instances,
            "backlog": subscription.backlog,
            "oldest_seconds": subscription.oldest.map(|age| age.as_secs_f64()),
            "protects_log_seconds": subscription.protects_log_for.map(|time| time.as_secs_f64()),
        })
    });
    entries.collect()
}
