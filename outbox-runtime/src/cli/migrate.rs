//! `outbox migrate`.

use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    args::Part,
    error::CliError,
    output::{Output, plural},
};
use crate::{
    MAX_LANES,
    admin::{self, Schema},
};

pub(super) async fn run(db: &DatabaseConnection, part: Part, lanes: u16, dry_run: bool) -> Result<Output, CliError> {
    if !(1..=MAX_LANES).contains(&lanes) {
        return Err(CliError::Usage(format!("--lanes must be between 1 and {MAX_LANES}, got {lanes}")));
    }
    let schemas: &[Schema] = match part {
        Part::Outbox => &[Schema::Outbox],
        Part::Inbox => &[Schema::Inbox],
        Part::Both => &[Schema::Outbox, Schema::Inbox],
    };
    let names = if dry_run {
        admin::pending_migrations(db, schemas).await?
    } else {
        admin::migrate(db, schemas, lanes).await?
    };
    let count = plural(names.len() as u64, "migration", "migrations");
    let text = match (names.is_empty(), dry_run) {
        (true, _) => "The schema is up to date.".to_owned(),
        (false, true) => format!("Would apply {count}: {}", names.join(", ")),
        (false, false) => format!("Applied {count}: {}", names.join(", ")),
    };
    Ok(Output::new(text, json!({ "migrations": names, "dry_run": dry_run })))
}
