//! The mark of a copied database (`is_copy` in the meta tables).

use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use super::{
    inbox::{
        instances::{self, HEARTBEAT_TIMEOUT},
        repair,
    },
    migrations::Schema,
    outbox::{cursors, owner},
};
use crate::db::{Dialect, StoreError, TxError, autocommit, begin, read_committed};

/// Challenges every quiet row in `schema`. A copy has the rows of the original's instances, which will never answer.
pub(crate) async fn challenge(db: &DatabaseConnection, schema: Schema) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    if schema == Schema::Outbox {
        let select = dialect.statement("SELECT DISTINCT subscription_id FROM outbox_subscribers WHERE is_quiet", []);
        for id in autocommit::fetch_all(db, &select).await? {
            cursors::challenge(db, id, None, cursors::DEFAULT_LEASE).await?;
        }
    } else {
        let sql = "SELECT DISTINCT consumer_name FROM outbox_consumer_instances WHERE quiet_until IS NOT NULL";
        for name in autocommit::fetch_all::<String>(db, &dialect.statement(sql, [])).await? {
            instances::challenge(db, &name, None).await?;
        }
    }
    Ok(())
}

/// Returns whether a relay, subscriber or consumer has a current heartbeat in `schema`.
pub(crate) async fn is_in_use(db: &DatabaseConnection, schema: Schema) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let cutoff = dialect.ago(&HEARTBEAT_TIMEOUT.as_millis().to_string());
    let sql = if schema == Schema::Outbox {
        format!(
            "SELECT 1 FROM outbox_relays WHERE heartbeat_until > {now}
             UNION SELECT 1 FROM outbox_subscribers WHERE heartbeat_until > {now}"
        )
    } else {
        let last_beat = instances::last_beat(dialect);
        format!("SELECT 1 FROM outbox_consumer_instances WHERE state <> 'stopped' AND {last_beat} > {cutoff} LIMIT 1")
    };
    Ok(autocommit::query_one(db, &dialect.statement(sql, [])).await?.is_some())
}

/// Sets the mark of each schema in one transaction, and audits those that change.
pub(crate) async fn set(
    db: &DatabaseConnection,
    schemas: &[Schema],
    is_copy: bool,
    [actor, reason]: [&str; 2],
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let fields = [if is_copy { "mark_copy" } else { "unmark_copy" }, actor, reason];
    let tx = begin(db, read_committed(db)).await?;
    for schema in schemas {
        let update = format!("UPDATE {} SET is_copy = {is_copy} WHERE is_copy <> {is_copy}", schema.meta_table());
        if tx.execute_raw(dialect.statement(update, [])).await?.rows_affected() > 0 {
            let audit = match schema {
                Schema::Outbox => owner::audit_statement(dialect, fields),
                Schema::Inbox => repair::audit_statement(dialect, "", Uuid::nil(), None, fields),
            };
            tx.execute_raw(audit).await?;
        }
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(())
}
