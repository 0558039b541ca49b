//! `outbox producer-id`.

use outbox_runtime::admin::{self, AdminError};
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{error::CliError, output::Output};

pub(super) async fn run(db: &DatabaseConnection, new_id: Option<&str>) -> Result<Output, CliError> {
    if let Some(id) = new_id {
        admin::unstable::set_producer_id(db, id).await.map_err(|error| match error {
            AdminError::Invalid(why) => CliError::Usage(why),
            error => CliError::from(error),
        })?;
    }
    let id = admin::unstable::producer_id(db).await?;
    Ok(Output::new(id.as_str(), json!({ "producer_id": id })))
}
