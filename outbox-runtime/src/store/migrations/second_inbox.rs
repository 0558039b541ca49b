//! Discards the empty inbox that `7f752e67` creates next to one of format 0, which it does not recognize.
//!
//! Empty tables do not prove that nothing has happened. A consumer acknowledges some events without writing a row, and
//! a projection clears its tables. Neither does so before its record leaves the stage `new`.

use super::{
    error::MigrateError,
    format_0,
    schema::Schema,
    session::{Object, Session},
};
use crate::{
    db::{Dialect, StoreError},
    fault::{FaultPoint, reach},
};

const REGISTRY: &str = "outbox_consumer_registry";
const SUBSCRIPTIONS: &str = "outbox_subscriptions";

/// The tables that a consumer writes before it takes any event.
const STARTUP_TABLES: [&str; 6] = [
    "outbox_consumer_meta",
    REGISTRY,
    "outbox_consumer_instances",
    "outbox_consumer_generations",
    "outbox_consumer_tables",
    "outbox_consumer_saga_definitions",
];

/// Checks that the second inbox, which consists of `tables`, can be discarded.
pub(super) async fn check(session: &Session, tables: &[Object]) -> Result<(), MigrateError> {
    // The second inbox could be another service's.
    let select = "SELECT 1 FROM pg_class a, pg_class b WHERE a.oid = to_regclass('consumer_meta')
                    AND b.oid = to_regclass('outbox_consumer_meta') AND a.relnamespace <> b.relnamespace";
    if session.dialect() == Dialect::Postgres && session.exists(select).await? {
        return Err(refusal("they are in different schemas of the `search_path`"));
    }
    check_unused(session, tables).await
}

async fn check_unused(session: &Session, tables: &[Object]) -> Result<(), MigrateError> {
    for Object { name, .. } in tables {
        let is_used = if *name == REGISTRY {
            let select = session.dialect().statement(format!("SELECT record FROM {REGISTRY}"), []);
            !session.fetch::<String>(select).await?.iter().all(|record| is_new(record))
        } else {
            !STARTUP_TABLES.contains(name) && session.exists(&format!("SELECT 1 FROM {name} LIMIT 1")).await?
        };
        if is_used {
            return Err(refusal(&format!("`{name}` shows that consumers have used the second")));
        }
    }
    Ok(())
}

fn is_new(record: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(record)
        .is_ok_and(|record| record.get("stage").is_none_or(|stage| stage == "new"))
}

fn refusal(reason: &str) -> MigrateError {
    MigrateError::Refused(format!(
        "cannot migrate: the database has two inboxes, `consumer_*` of format 0 and `outbox_consumer_*`, and {reason}; \
         stop the consumers and drop the tables of one inbox (see \"Upgrading\" in the guide)"
    ))
}

/// Drops `tables`, unless a running consumer has started to use them since the [`check`].
pub(super) async fn discard(session: &Session, tables: &[Object]) -> Result<(), MigrateError> {
    let (meta, old_meta) = (Schema::Inbox.meta_table(), format_0::INBOX_META);
    let names: Vec<_> = tables.iter().map(|table| table.name).collect();
    let has_outbox = session.objects(Schema::Outbox).await?.iter().any(|object| object.name == SUBSCRIPTIONS);
    match session.dialect() {
        Dialect::Postgres => session.execute(&format!("LOCK TABLE {}", names.join(", "))).await?,
        // MySQL then allows only the locked tables.
        Dialect::MySql => {
            let others = [old_meta].into_iter().chain(has_outbox.then_some(SUBSCRIPTIONS));
            let locks: Vec<_> = names.iter().copied().chain(others).map(|name| format!("{name} WRITE")).collect();
            session.execute(&format!("LOCK TABLES {}", locks.join(", "))).await?;
        }
        Dialect::Sqlite => {}
    }
    check_unused(session, tables).await?;
    // A consumer claims its subscription before it takes any event.
    if has_outbox && names.contains(&meta) {
        let sql = format!(
            "UPDATE {SUBSCRIPTIONS} SET inbox_id = (SELECT inbox_id FROM {old_meta})
             WHERE inbox_id = (SELECT inbox_id FROM {meta})"
        );
        session.execute(&sql).await?;
    }
    Ok(drop_tables(session, &names).await?)
}

async fn drop_tables(session: &Session, names: &[&str]) -> Result<(), StoreError> {
    for name in names {
        session.execute(&format!("DROP TABLE {name}")).await?;
        reach(FaultPoint::DuringMigration).await?;
    }
    if session.dialect() == Dialect::MySql {
        session.execute("UNLOCK TABLES").await?;
    }
    Ok(())
}
