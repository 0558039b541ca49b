//! `outbox migrate`.

use clap::ValueEnum;
use outbox_runtime::{MigrateOptions, admin::Schema, relay::MAX_LANES};
use sea_orm::{DatabaseConnection, DbBackend};
use serde_json::json;

use super::{
    error::CliError,
    output::{Output, plural},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Tables for producers and relays
    Outbox,
    /// Tables for consumers
    Inbox,
    /// Outbox and inbox tables
    Both,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum SqlDialect {
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
}

pub(super) async fn run(
    db: &DatabaseConnection,
    part: Part,
    schema: Option<&str>,
    lanes: u16,
    dry_run: bool,
) -> Result<Output, CliError> {
    let options = options(part, schema, lanes)?;
    let changed = if dry_run { options.pending(db).await? } else { options.run(db).await? };
    let names: Vec<_> = changed.into_iter().map(Schema::name).collect();
    let count = plural(names.len() as u64, "migration", "migrations");
    let text = match (names.is_empty(), dry_run) {
        (true, _) => "The schema is up to date.".to_owned(),
        (false, true) => format!("Would apply {count}: {}", names.join(", ")),
        (false, false) => format!("Applied {count}: {}", names.join(", ")),
    };
    Ok(Output::new(text, json!({ "migrations": names, "dry_run": dry_run })))
}

pub(super) fn sql(
    part: Part,
    schema: Option<&str>,
    lanes: u16,
    dialect: SqlDialect,
    from: Option<u16>,
) -> Result<Output, CliError> {
    let options = options(part, schema, lanes)?;
    let backend = match dialect {
        SqlDialect::Postgres => DbBackend::Postgres,
        SqlDialect::Mysql => DbBackend::MySql,
        SqlDialect::Sqlite => DbBackend::Sqlite,
    };
    let sql = from.map_or_else(|| options.sql(backend), |from| options.upgrade_sql(backend, from))?;
    Ok(Output::new(sql.trim_end(), json!({ "sql": sql })))
}

fn options(part: Part, schema: Option<&str>, lanes: u16) -> Result<MigrateOptions<'_>, CliError> {
    if !(1..=MAX_LANES).contains(&lanes) {
        return Err(CliError::Usage(format!("--lanes must be between 1 and {MAX_LANES}, got {lanes}")));
    }
    let options = MigrateOptions::default().lanes(lanes);
    let options = schema.map_or(options, |name| options.schema(name));
    Ok(match part {
        Part::Outbox => options.outbox_only(),
        Part::Inbox => options.inbox_only(),
        Part::Both => options,
    })
}
