//! `outbox migrate`: runs the migrations on a database that no application migrator manages.

use sea_orm::{DatabaseConnection, DynIden, sea_query::IntoIden as _};
use sea_orm_migration::{MigrationTrait, MigratorTraitSelf};
use serde_json::json;

use super::{
    answer::{Answer, Failure, plural},
    args::Part,
};
use crate::{
    db::StoreError,
    store::{MAX_LANES, inbox_migrations, migrations::Schema, outbox_migrations, stats::doctor},
};

struct Migrator {
    schema: Schema,
    lanes: u16,
}

#[async_trait::async_trait]
impl MigratorTraitSelf for Migrator {
    fn migrations(&self) -> Vec<Box<dyn MigrationTrait>> {
        match self.schema {
            Schema::Outbox => outbox_migrations(self.lanes),
            Schema::Inbox => inbox_migrations(),
        }
    }

    fn migration_table_name(&self) -> DynIden {
        history_table(self.schema).into_iden()
    }
}

/// Returns the table that records the applied migrations of `schema`.
///
/// SeaORM rejects a history with unknown migrations, so the table cannot be shared with the application or with the
/// other schema.
fn history_table(schema: Schema) -> &'static str {
    match schema {
        Schema::Outbox => "outbox_migrations",
        Schema::Inbox => "outbox_migrations_inbox",
    }
}

pub(super) async fn migrate(db: &DatabaseConnection, part: Part, lanes: u16, dry_run: bool) -> Result<Answer, Failure> {
    if !(1..=MAX_LANES).contains(&lanes) {
        return Err(Failure::Usage(format!("an outbox has 1 to {MAX_LANES} lanes, not {lanes}")));
    }
    let schemas: &[Schema] = match part {
        Part::Outbox => &[Schema::Outbox],
        Part::Inbox => &[Schema::Inbox],
        Part::Both => &Schema::ALL,
    };
    let tables = doctor::table_names(db).await?;

    // Validate every schema before changing any.
    for &schema in schemas {
        if !tables.contains(schema.main_table()) {
            continue;
        }
        if !tables.contains(history_table(schema)) {
            let message =
                "the migrator of your program has made these tables: run that, so that one alone looks after them";
            return Err(message.into());
        }
        match schema.check(db).await {
            Ok(()) | Err(StoreError::NotMigrated) => {}
            Err(StoreError::SchemaVersion { found, expected, .. }) if found < expected => {}
            Err(error) => return Err(error.into()),
        }
    }

    let mut names = Vec::new();
    for &schema in schemas {
        let migrator = Migrator { schema, lanes };
        // `get_pending_migrations` creates the history table, which a dry run must not do.
        let pending: Vec<String> = if tables.contains(history_table(schema)) {
            migrator.get_pending_migrations(db).await?.iter().map(|migration| migration.name().to_owned()).collect()
        } else {
            migrator.migrations().iter().map(|migration| migration.name().to_owned()).collect()
        };
        if pending.is_empty() {
            schema.check(db).await?;
        } else if !dry_run {
            migrator.up(db, None).await?;
        }
        names.extend(pending);
    }
    let count = plural(names.len() as u64, "migration", "migrations");
    let text = match (names.is_empty(), dry_run) {
        (true, _) => "The tables are there, and of this version.".to_owned(),
        (false, true) => format!("{count} would run: {}", names.join(", ")),
        (false, false) => format!("{count} done: {}", names.join(", ")),
    };
    Ok(Answer::new(text, json!({ "migrations": names, "done": !dry_run })))
}
