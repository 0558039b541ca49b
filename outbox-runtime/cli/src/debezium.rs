//! `outbox debezium`.

use clap::Subcommand;
use outbox_runtime::admin::{AdminError, unstable::debezium};
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    error::CliError,
    options::{example, parse_destination},
    output::{Output, plural},
    prompt::confirm,
};

#[derive(Debug, Subcommand)]
pub(super) enum DebeziumCommand {
    /// Stop queueing events for relays, and create the connector's publication
    #[command(after_help = example("debezium enable --slot shop_outbox"))]
    Enable {
        /// Name of the connector's replication slot and publication; must be unique on the server
        #[arg(long, value_name = "NAME", default_value = "outbox_debezium")]
        slot: String,
    },
    /// Print the connector's configuration as JSON, without the host and credentials
    #[command(after_help = example("debezium config --topic shop.events"))]
    Config {
        /// Kafka topic for the events
        #[arg(long, value_name = "NAME", default_value = "outbox", value_parser = parse_destination)]
        topic: String,
    },
    /// Return publishing to relays, which publish every event in the log again
    #[command(after_help = example("debezium disable"))]
    Disable {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub(super) async fn run(db: &DatabaseConnection, command: &DebeziumCommand) -> Result<Output, CliError> {
    match command {
        DebeziumCommand::Enable { slot } => {
            debezium::enable(db, slot).await.map_err(|error| match error {
                AdminError::Invalid(why) => CliError::Usage(why),
                error => CliError::from(error),
            })?;
            let text = "New events are left to Debezium. Once relays have published the pending ones, start a connector \
                 with the settings of `outbox debezium config`.";
            Ok(Output::new(text, json!({ "debezium_slot": slot })))
        }
        DebeziumCommand::Config { topic } => {
            let config = json!(debezium::connector_config(db, topic).await?);
            Ok(Output::new(format!("{config:#}"), config))
        }
        DebeziumCommand::Disable { yes } => {
            confirm("Queue every event in the log for publishing? Saves are blocked meanwhile.", *yes)?;
            let queued = debezium::disable(db).await?;
            let events = plural(queued, "event", "events");
            let text = format!("{events} queued. Start a relay, then delete the connector and drop its slot.");
            Ok(Output::new(text, json!({ "queued": queued })))
        }
    }
}
