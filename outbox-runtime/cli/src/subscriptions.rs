//! `outbox subscriptions`.

use outbox_runtime::admin::{self, AdminError, SubscriptionInfo};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    args::{RepairArgs, SubscriptionsCommand},
    error::CliError,
    names,
    output::{Output, format_age, plural, table},
    prompt::confirm,
};

pub(super) async fn run(db: &DatabaseConnection, command: &SubscriptionsCommand) -> Result<Output, CliError> {
    let subscriptions = admin::subscriptions(db).await?;
    match command {
        SubscriptionsCommand::List if subscriptions.is_empty() => Ok(Output::new("No subscriptions.", json!([]))),
        SubscriptionsCommand::List => Ok(Output::new(to_text(&subscriptions), to_json(&subscriptions))),
        SubscriptionsCommand::Remove { consumer, args } => {
            let is_known = subscriptions.iter().any(|subscription| subscription.consumer == *consumer);
            let name = if is_known { consumer.clone() } else { names::first_name(db, consumer).await };
            remove(db, &subscriptions, &name, args).await
        }
        SubscriptionsCommand::Close(args) => close(db, args).await,
        SubscriptionsCommand::Reopen(args) => reopen(db, args).await,
    }
}

async fn close(db: &DatabaseConnection, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    if !dry_run {
        confirm("Close the feed, so that further events wait for a relay?", args.yes)?;
        admin::close_feed(db, args.audit()).await?;
    }
    let subscriptions = admin::subscriptions(db).await?;
    let result = if dry_run { "Would close the feed." } else { "The feed is closed. Further events wait for a relay." };
    let text = format!(
        "{result}\n\n{}\n\nOnce `outbox subscriptions list` shows no backlog and every consumer has caught up, start \
         the consumers and relays with the broker. Then remove the subscriptions.",
        to_text(&subscriptions)
    );
    Ok(Output::new(text, json!({ "subscriptions": to_json(&subscriptions), "dry_run": dry_run })))
}

async fn reopen(db: &DatabaseConnection, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let text = if dry_run {
        "Would reopen the feed, unless a broker is still in use."
    } else {
        confirm("Reopen the feed, so that events use the database transport?", args.yes)?;
        admin::reopen_feed(db, args.audit()).await?;
        "The feed is open. Consumers of the database transport receive the pending events."
    };
    Ok(Output::new(text, json!({ "dry_run": dry_run })))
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
        Some(found) if found.instances > 0 => return Err(AdminError::SubscriptionInUse(consumer.to_owned()).into()),
        Some(found) => found.backlog,
        None => return Err(AdminError::NotSubscribed(consumer.to_owned()).into()),
    };
    let (subject, events) = (format!("the subscription of `{consumer}`"), |count| plural(count, "event", "events"));
    let (text, discarded) = if dry_run {
        (format!("Would remove {subject} and discard {}.", events(backlog)), backlog)
    } else {
        confirm(&format!("Remove {subject} and discard {}?", events(backlog)), args.yes)?;
        let discarded = admin::unsubscribe(db, consumer, args.audit()).await?;
        (format!("Removed {subject} and discarded {}.", events(discarded)), discarded)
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
