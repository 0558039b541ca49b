//! The two sets of tables, and the names of their objects.

use std::sync::Arc;

use sea_orm::DatabaseConnection;

use crate::{
    db::{Dialect, Schemas, StoreError, autocommit},
    store::stats::doctor,
};

/// The number of lanes that [`migrate`](crate::migrate) creates.
pub const DEFAULT_LANES: u16 = 64;
/// The maximum number of lanes.
pub const MAX_LANES: u16 = 1024;

// Tables are dropped in this order. The meta table goes first so that a partly dropped schema fails the check.
const OUTBOX_TABLES: &[&str] = &[
    "outbox_meta",
    "outbox_events",
    "outbox_pending",
    "outbox_sequences",
    "outbox_timers",
    "outbox_aggregates",
    "outbox_local_types",
    "outbox_lanes",
    "outbox_relays",
    "outbox_owner",
    "outbox_fanout",
    "outbox_holds",
    "outbox_repairs",
    "outbox_published",
    "outbox_expired",
    "outbox_cleanup_leases",
    "outbox_retentions",
    "outbox_subscriptions",
    "outbox_subscribers",
    "outbox_feed",
    "outbox_feed_starts",
    "outbox_idempotency_keys",
    "outbox_audit",
];
const INBOX_TABLES: &[&str] = &[
    "outbox_consumer_meta",
    "outbox_consumer_processed",
    "outbox_consumer_positions",
    "outbox_consumer_parked",
    "outbox_consumer_registry",
    "outbox_consumer_generations",
    "outbox_consumer_tables",
    "outbox_consumer_documents",
    "outbox_consumer_repairs",
    "outbox_consumer_instances",
    "outbox_consumer_erasures",
    "outbox_consumer_omissions",
    "outbox_consumer_attempts",
    "outbox_consumer_effects",
    "outbox_consumer_saga_definitions",
    "outbox_consumer_sagas",
    "outbox_consumer_saga_keys",
    "outbox_consumer_saga_buffer",
];

/// A set of tables that is migrated and versioned as a unit. A database may contain either or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum Schema {
    /// The tables that producers and relays use.
    Outbox,
    /// The tables that consumers use.
    Inbox,
}

impl Schema {
    pub(crate) const ALL: [Self; 2] = [Self::Outbox, Self::Inbox];

    /// Returns `outbox` or `inbox`.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn tables(self) -> &'static [&'static str] {
        match self {
            Self::Outbox => OUTBOX_TABLES,
            Self::Inbox => INBOX_TABLES,
        }
    }

    pub(crate) fn views(self) -> &'static [&'static str] {
        match self {
            Self::Outbox => &["outbox_status"],
            Self::Inbox => &[],
        }
    }

    /// Returns the signatures of the schema's functions, which exist only on PostgreSQL.
    pub(super) fn functions(self) -> &'static [&'static str] {
        match self {
            Self::Outbox => &[
                "outbox_append(text, text, text, integer, jsonb, jsonb)",
                "outbox_declare_aggregate(text, text)",
                "outbox_publish_to_feed(integer, boolean)",
                "outbox_skip_queue()",
            ],
            Self::Inbox => &[],
        }
    }

    pub(in crate::store) fn meta_table(self) -> &'static str {
        match self {
            Self::Outbox => "outbox_meta",
            Self::Inbox => "outbox_consumer_meta",
        }
    }

    /// Returns the name that one of the schema's tables has in format 0, where the inbox has no prefix.
    pub(super) fn name_in_format_0(self, table: &str) -> &str {
        match self {
            Self::Outbox => table,
            Self::Inbox => table.trim_start_matches("outbox_"),
        }
    }

    /// Returns the table whose presence indicates that a database contains this schema.
    pub(crate) fn main_table(self) -> &'static str {
        match self {
            Self::Outbox => "outbox_events",
            Self::Inbox => "outbox_consumer_processed",
        }
    }

    /// Checks that no database setting silently breaks work on the schema's tables.
    pub(crate) async fn check_settings(self, db: &DatabaseConnection) -> Result<(), StoreError> {
        // Only the application's own transactions use idempotency keys, so they can be subject to its policies.
        let tables: Vec<_> =
            self.tables().iter().copied().filter(|table| *table != "outbox_idempotency_keys").collect();
        doctor::check_settings(db, &tables).await
    }
}

/// Returns whether the database has an outbox. MySQL hides it from a role without any privilege on `outbox_meta`.
pub(crate) async fn has_outbox(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let statement = Dialect::of(db)?.table_exists(Schema::Outbox.meta_table());
    Ok(autocommit::query_one(db, &statement).await?.is_some())
}

#[cfg(feature = "testing")]
pub(crate) fn is_library_table(name: &str) -> bool {
    OUTBOX_TABLES.contains(&name) || INBOX_TABLES.contains(&name)
}

/// Finds the schemas of the tables. Background work on `db` uses those until the result is dropped.
///
/// If only the outbox or the inbox exists, the other is expected in the same schema.
pub(crate) async fn pin_schemas(db: &DatabaseConnection) -> Result<Option<Arc<Schemas>>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = match dialect {
        Dialect::Postgres => {
            "SELECT (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('outbox_meta')),
               (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('outbox_consumer_meta')),
               current_setting('search_path')"
        }
        Dialect::MySql => "SELECT CONCAT('`', REPLACE(DATABASE(), '`', '``'), '`'), NULL, ''",
        Dialect::Sqlite => return Ok(None),
    };
    let (outbox, inbox, search_path): (Option<String>, Option<String>, String) =
        autocommit::fetch_one(db, &dialect.statement(sql, [])).await?;
    let outbox = outbox.or_else(|| inbox.clone()).ok_or(StoreError::NotMigrated)?;
    let inbox = inbox.as_ref().unwrap_or(&outbox);
    let tables = OUTBOX_TABLES.iter().chain(&["outbox_status", "outbox_publish_to_feed"]);
    let tables =
        tables.map(|name| (*name, outbox.clone())).chain(INBOX_TABLES.iter().map(|name| (*name, inbox.clone())));
    Ok(Some(Schemas::pin(db, tables.collect(), search_path)))
}
