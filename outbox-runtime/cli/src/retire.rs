//! `outbox retire`.

use clap::Subcommand;
use outbox_runtime::admin;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    error::CliError,
    options::{RepairArgs, example},
    output::{Output, plural},
    prompt::confirm,
};

const RELAY_WARNING: &str = "A later relay will not publish the events in between, and a replay cannot restore all of \
    them for a consumer that joins mid-stream. Each consumer of the broker then needs `verify --repair`, followed by \
    `verify --run-unhandled`, before those events expire.";

#[derive(Debug, Subcommand)]
pub(super) enum RetireCommand {
    /// Stop keeping events for the broker, once all relays have stopped
    #[command(after_help = example(r#"retire relay --reason "Kafka is no longer used""#))]
    Relay {
        /// Never publish the pending and parked events to the broker; the feed still delivers them
        #[arg(long)]
        discard_backlog: bool,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Stop adding events to the feed, once its subscriptions have been removed
    #[command(after_help = example(r#"retire feed --reason "all consumers read Kafka""#))]
    Feed(RepairArgs),
}

pub(super) async fn run(db: &DatabaseConnection, command: &RetireCommand) -> Result<Output, CliError> {
    match command {
        RetireCommand::Relay { discard_backlog, args } => relay(db, *discard_backlog, args).await,
        RetireCommand::Feed(args) => feed(db, args).await,
    }
}

async fn relay(db: &DatabaseConnection, discard_backlog: bool, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let backlog = admin::unstable::backlog(db).await?;
    let about = if backlog.is_estimated { "about " } else { "" };
    let pending = format!("{about}{}", plural(backlog.pending, "event", "events"));
    if args.mode.dry_run {
        let text = if discard_backlog {
            format!("Would retire the relay and discard its backlog of {pending}, unless it is still in use.")
        } else {
            format!("Would retire the relay, unless it is still in use or has a backlog. It has {pending} pending.")
        };
        let discarded = if discard_backlog { backlog.pending } else { 0 };
        return Ok(Output::new(text, json!({ "discarded": discarded, "dry_run": true })));
    }
    let consequence = if discard_backlog { format!(" and discard its backlog of {pending}") } else { String::new() };
    let question = format!("Retire the relay{consequence}, so that the broker receives no further events?");
    confirm(&format!("{RELAY_WARNING} {question}"), args.yes)?;
    let discarded = admin::unstable::retire_relay(db, discard_backlog, args.audit()).await?;
    let events = plural(discarded, "event", "events");
    let text = format!("Retired the relay and discarded {events}. The feed continues.\n{RELAY_WARNING}");
    Ok(Output::new(text, json!({ "discarded": discarded, "dry_run": false })))
}

async fn feed(db: &DatabaseConnection, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let text = if dry_run {
        "Would retire the feed, unless it has subscriptions."
    } else {
        confirm("Retire the feed, so that only the broker receives further events?", args.yes)?;
        admin::unstable::retire_feed(db, args.audit()).await?;
        "Retired the feed. The relay continues."
    };
    Ok(Output::new(text, json!({ "dry_run": dry_run })))
}
