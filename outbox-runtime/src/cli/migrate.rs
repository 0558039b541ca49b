//! `outbox migrate`: for databases that no migrator of a program looks after.

use sea_orm::{DatabaseConnection, DbErr, DynIden, sea_query::IntoIden as _};
use sea_orm_migration::{MigrationTrait, MigratorTraitSelf};
use serde_json::json;

use super::{
    answer::{Answer, Failure, plural},
    args::Part,
};
use crate::store::{MAX_LANES, inbox_migrations, outbox_migrations, stats::doctor};

/// Where it is written which migrations ran.
const OUTBOX: &str = "outbox_migrations";
const INBOX: &str = "outbox_migrations_inbox";

/// Its own table says what was done, since the usual one belongs to a program's migrator.
struct Migrator {
    part: Part,
    lanes: u16,
}

#[async_trait::async_trait]
impl MigratorTraitSelf for Migrator {
    fn migrations(&self) -> Vec<Box<dyn MigrationTrait>> {
        let mut all = Vec::new();
        if self.part != Part::Inbox {
            all.extend(outbox_migrations(self.lanes));
        }
        if self.part != Part::Outbox {
            all.extend(inbox_migrations());
        }
        all
    }

    fn migration_table_name(&self) -> DynIden {
        // One for each half: a migrator does not know what another has done.
        match self.part {
            Part::Inbox => INBOX.into_iden(),
            Part::Outbox | Part::Both => OUTBOX.into_iden(),
        }
    }
}

pub(super) async fn migrate(db: &DatabaseConnection, part: Part, lanes: u16, is_dry: bool) -> Result<Answer, Failure> {
    if !(1..=MAX_LANES).contains(&lanes) {
        return Err(Failure::Usage(format!("an outbox has 1 to {MAX_LANES} lanes, not {lanes}")));
    }
    // Both halves are done one after the other, so that one may be added to the other later.
    let halves = match part {
        Part::Both => vec![Part::Outbox, Part::Inbox],
        half => vec![half],
    };
    let tables = doctor::tables(db).await?;
    let is_new = |half| match half {
        Part::Inbox => !tables.contains(INBOX),
        Part::Outbox | Part::Both => !tables.contains(OUTBOX),
    };
    // Before anything is made.
    let halves_there = [(Part::Outbox, "outbox_events"), (Part::Inbox, "processed_events")];
    if halves_there.iter().any(|(half, first)| halves.contains(half) && is_new(*half) && tables.contains(*first)) {
        let text = "the migrator of your program has made these tables: run that, so that one alone looks after them";
        return Err(text.into());
    }
    let mut done = Vec::new();
    for half in halves {
        let migrator = Migrator { part: half, lanes };
        let pending = if is_new(half) {
            migrator.migrations().iter().map(|migration| migration.name().to_owned()).collect()
        } else {
            names(&migrator, db).await?
        };
        if !is_dry {
            migrator.up(db, None).await?;
        }
        done.extend(pending);
    }
    let migrations = plural(done.len() as u64, "migration", "migrations");
    let text = match (done.is_empty(), is_dry) {
        (true, _) => "The tables are there, and of this version.".to_owned(),
        (false, true) => format!("{migrations} would run: {}", done.join(", ")),
        (false, false) => format!("{migrations} done: {}", done.join(", ")),
    };
    Ok(Answer::new(text, json!({ "migrations": done, "done": !is_dry })))
}

async fn names(migrator: &Migrator, db: &DatabaseConnection) -> Result<Vec<String>, DbErr> {
    let pending = migrator.get_pending_migrations(db).await?;
    Ok(pending.iter().map(|migration| migration.name().to_owned()).collect())
}
