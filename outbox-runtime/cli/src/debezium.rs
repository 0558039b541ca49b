//! `outbox debezium`.

use outbox_runtime::admin::{AdminError, unstable::debezium};
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    args::DebeziumCommand,
    error::CliError,
    output::{Output, plural},
    prompt::confirm,
};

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
