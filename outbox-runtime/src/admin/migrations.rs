//! Creates, upgrades, checks and drops the outbox and inbox tables.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbBackend};

use crate::{
    db::{Dialect, StoreError, is_outage, is_permission_denied},
    event::{AggregateDescriptor, check_emitted_events, excerpt},
    store::{
        migrations::{
            DEFAULT_LANES, MAX_LANES, MigrateError, Schema,
            apply::{self, Action},
            check_tables, placement,
            script::{self, REVISION},
        },
        outbox::{local_types, names, owner},
        sql_mode,
        stats::overview,
    },
};

/// Creates the outbox and inbox tables, or upgrades those of an earlier release. Call it at every startup.
///
/// It is independent of your application's migrator, and shares its ledger with `outbox migrate`. If the tables are up
/// to date, it needs no privilege to change them. Otherwise it takes a lock, so any number of instances can
/// start together. It waits five minutes for the lock, or on SQLite for the connection's busy timeout.
///
/// An upgrade waits two seconds for a table that is in use, so that it does not stall the application for longer. It
/// then pauses and retries, for up to five minutes. It never downgrades. Tables of a newer release are left unchanged,
/// and are accepted if they are compatible.
///
/// It also declares the program's aggregates in `outbox_aggregates`, so that the SQL function `outbox_append` accepts
/// their names and enforces `tenant`. It skips this step if the role lacks the privileges.
/// It records the event types with `#[event(local)]` in the same way, and refuses them if Debezium is enabled.
///
/// Use [`MigrateOptions`] to create one set of tables, choose a PostgreSQL schema or the number of lanes, or get the
/// SQL.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), sea_orm::DbErr> {
/// let db = sea_orm::Database::connect("sqlite::memory:").await?;
/// outbox_runtime::migrate(&db).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Returns [`MigrateError`] if an unrelated table has one of the names, if the tables have an incompatible revision or
/// match no released format, if two structs emit the same event, if an aggregate is declared with another original
/// name, if the outbox belongs to [another service](MigrateOptions::outbox_name), or if a statement fails. After an
/// error or a crash, it is safe to call again.
///
/// On PostgreSQL, it refuses to create tables in `public` if another schema has an outbox or inbox. See
/// [`MigrateOptions::schema`]. On MySQL and MariaDB, it fails if the program has an aggregate and `sql_mode` is not
/// strict.
///
/// # Cancel safety
/// This function is cancel safe. A migration that has started finishes in a background task.
pub async fn migrate(db: &DatabaseConnection) -> Result<(), MigrateError> {
    MigrateOptions::default().run(db).await.map(drop)
}

/// Options for [`migrate`]. The default is both sets of tables and 64 lanes.
///
/// ```
/// use outbox_runtime::MigrateOptions;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), sea_orm::DbErr> {
/// # let db = sea_orm::Database::connect("sqlite::memory:").await?;
/// MigrateOptions::default().outbox_only().lanes(16).run(&db).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
#[must_use = "call `run` to migrate the database"]
pub struct MigrateOptions<'a> {
    schemas: &'static [Schema],
    namespace: Option<&'a str>,
    lanes: u16,
    outbox_name: Option<&'static str>,
}

impl Default for MigrateOptions<'_> {
    fn default() -> Self {
        Self { schemas: &Schema::ALL, namespace: None, lanes: DEFAULT_LANES, outbox_name: None }
    }
}

impl<'a> MigrateOptions<'a> {
    /// Selects only the tables that producers and relays use. By default, both sets of tables are selected.
    pub fn outbox_only(mut self) -> Self {
        self.schemas = &[Schema::Outbox];
        self
    }

    /// Selects only the tables that consumers use. By default, both sets of tables are selected.
    pub fn inbox_only(mut self) -> Self {
        self.schemas = &[Schema::Inbox];
        self
    }

    /// Sets the PostgreSQL schema of the tables, which is created if it is missing. Defaults to the schema in which the
    /// connection finds them, or else the first one of its search path.
    ///
    /// Every connection that uses the tables needs the schema in its search path. List it after your application's
    /// schema, because PostgreSQL creates your own tables in the first one.
    ///
    /// ```
    /// use outbox_runtime::MigrateOptions;
    /// use sea_orm::{ConnectOptions, Database};
    ///
    /// # async fn connect(url: &str) -> Result<(), sea_orm::DbErr> {
    /// let mut options = ConnectOptions::new(url);
    /// options.set_schema_search_path("public,outbox");
    /// let db = Database::connect(options).await?;
    /// MigrateOptions::default().schema("outbox").run(&db).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// [`run`](Self::run) fails if the search path lacks the schema, if the connection finds the tables in another
    /// schema, or if the database is not PostgreSQL. The name can have up to 63 lowercase ASCII letters, digits and
    /// underscores, and cannot start with a digit.
    ///
    /// Name `public` to create tables there although another schema has an outbox or inbox.
    pub fn schema(mut self, name: &'a str) -> Self {
        self.namespace = Some(name);
        self
    }

    /// Sets the number of lanes of a new outbox, from 1 to 1,024. Defaults to 64. An existing outbox keeps its number.
    ///
    /// Relays divide the lanes among themselves, so choose more lanes than you will ever run relays. Do not choose far
    /// more, because additional lanes make reads slower.
    pub fn lanes(mut self, lanes: u16) -> Self {
        self.lanes = lanes;
        self
    }

    /// Names the outbox that this program expects to save into. Defaults to none.
    ///
    /// A relay publishes every event in its outbox, so [`run`](Self::run) fails if the relays have recorded another
    /// name (`RelayBuilder::outbox_name`) or none, provided that the role can read `outbox_owner`. Nothing
    /// is checked until a relay has run, so this has no effect on the database transport.
    pub fn outbox_name(mut self, name: &'static str) -> Self {
        self.outbox_name = Some(name);
        self
    }

    /// Runs [`migrate`] with these options, and returns the schemas that it changed. Cancel safe.
    ///
    /// # Errors
    /// Fails like [`migrate`], if the number of lanes is out of range, or if the [schema](Self::schema) cannot be used.
    pub async fn run(self, db: &DatabaseConnection) -> Result<Vec<Schema>, MigrateError> {
        self.run_boxed(db).await
    }

    fn run_boxed(self, db: &'a DatabaseConnection) -> BoxFuture<'a, Result<Vec<Schema>, MigrateError>> {
        Box::pin(async move {
            let changed = self.perform(db, Action::Migrate { lanes: self.lanes }).await?;
            if self.schemas.contains(&Schema::Outbox) {
                sql_mode::check_producer(db).await?;
                if let Some(name) = self.outbox_name
                    && let Some(problem) = StoreError::unless_denied(owner::compare_name(db, name).await)?.flatten()
                {
                    return Err(MigrateError::Refused(format!(
                        "cannot use this outbox: {problem}; give each service its own database or schema, or use \
                         `MigrateOptions::inbox_only` if this program saves no events. To change the name, run \
                         `outbox reset-owner --reason TEXT`"
                    )));
                }
                declare_aggregates(db).await?;
                local_types::declare_if_permitted(db).await?;
            }
            Ok(changed)
        })
    }

    /// Returns the schemas that [`run`](Self::run) would change, without changing the database.
    ///
    /// # Errors
    /// Returns [`MigrateError`] if `run` would reject the options or the tables, or if a query fails.
    pub async fn pending(self, db: &DatabaseConnection) -> Result<Vec<Schema>, MigrateError> {
        self.perform(db, Action::DryRun).await
    }

    /// Returns a script that creates the tables, for use with another migration tool.
    ///
    /// The script records the schema revision, so [`migrate`] accepts the result. Each database that runs it gets its
    /// own producer ID. It does not begin or commit a transaction, and the tool must stop at the first error.
    ///
    /// With a [schema](Self::schema), the script works under any search path, and restores that path at its end. Unlike
    /// [`run`](Self::run), it does not check for tables in other schemas.
    ///
    /// # Errors
    /// Returns [`MigrateError`] if the number of lanes is out of range, the schema is invalid or `backend` is not
    /// supported.
    pub fn sql(self, backend: DbBackend) -> Result<String, MigrateError> {
        self.check_lanes()?;
        self.print(backend, &|schema, dialect| script::create(schema, dialect, self.lanes))
    }

    /// Returns a script that upgrades the tables from the format `from`, for use with another migration tool.
    ///
    /// The changelog gives the format of each release. The script is empty if that format is the current one.
    /// Otherwise run it like that of [`sql`](Self::sql). Unlike [`run`](Self::run), it checks neither the tables nor the
    /// running processes first, and does not limit its wait for a table that is in use.
    ///
    /// # Errors
    /// Returns [`MigrateError`] if `from` is newer than this build, the schema is invalid or `backend` is not supported.
    pub fn upgrade_sql(self, backend: DbBackend, from: u16) -> Result<String, MigrateError> {
        if from > REVISION {
            let problem = format!("cannot upgrade from format {from}: this build uses format {REVISION}");
            return Err(MigrateError::InvalidConfig(problem));
        }
        let sql = self.print(backend, &|schema, dialect| {
            let sql = script::upgrade(schema, dialect, from);
            if dialect == Dialect::Postgres && self.namespace.is_none() {
                script::in_existing_namespace(schema, from, &sql, false)
            } else {
                sql
            }
        })?;
        Ok(if from == REVISION { String::new() } else { sql })
    }

    fn print(self, backend: DbBackend, script: &dyn Fn(Schema, Dialect) -> String) -> Result<String, MigrateError> {
        let dialect = match backend {
            DbBackend::Postgres => Dialect::Postgres,
            DbBackend::MySql => Dialect::MySql,
            DbBackend::Sqlite => Dialect::Sqlite,
            other => return Err(StoreError::Backend(other).into()),
        };
        self.check_schema_name(dialect)?;
        let scripts: Vec<_> = self.schemas.iter().map(|&schema| script(schema, dialect)).collect();
        let sql = scripts.join("\n");
        Ok(match self.namespace {
            Some(name) => script::in_namespace(name, &sql),
            None => sql,
        })
    }

    fn check_schema_name(self, dialect: Dialect) -> Result<(), MigrateError> {
        let Some(name) = self.namespace else { return Ok(()) };
        let reason = match dialect {
            Dialect::Postgres if placement::is_valid_name(name) => return Ok(()),
            Dialect::Postgres => "use 1 to 63 lowercase letters, digits or underscores, and do not start with a digit",
            Dialect::MySql | Dialect::Sqlite => "only PostgreSQL supports this option; remove it",
        };
        Err(MigrateError::InvalidConfig(format!("cannot use schema `{name}`: {reason}", name = excerpt(name))))
    }

    fn check_lanes(self) -> Result<(), MigrateError> {
        let lanes = self.lanes;
        if (1..=MAX_LANES).contains(&lanes) {
            Ok(())
        } else {
            Err(MigrateError::InvalidConfig(format!("lane count must be between 1 and {MAX_LANES}, got {lanes}")))
        }
    }

    async fn perform(self, db: &DatabaseConnection, action: Action) -> Result<Vec<Schema>, MigrateError> {
        self.check_lanes()?;
        check_emitted_events()?;
        self.check_schema_name(Dialect::of(db)?)?;
        let mut pending = Vec::new();
        for &schema in self.schemas {
            match check_tables(db, schema).await {
                Ok(()) => {}
                Err(StoreError::Db(error)) if is_outage(&error) || is_permission_denied(&error) => {
                    // MySQL also denies the access to a table that has yet to be created or renamed.
                    return Err(MigrateError::from(StoreError::Db(error)).with_owner_hint());
                }
                // The query also fails if the table is unrelated or is being created. Check again under the lock.
                Err(StoreError::NotMigrated | StoreError::Tables { .. } | StoreError::Db(_)) => pending.push(schema),
                Err(StoreError::SchemaVersion { found, expected, .. }) if found < expected => pending.push(schema),
                Err(error) => return Err(error.into()),
            }
        }
        // This must follow the checks above, which also accept tables that another process has just created elsewhere.
        if let Some(namespace) = self.namespace {
            placement::check_namespace(db, self.schemas, namespace).await?;
        }
        if pending.is_empty() {
            return Ok(pending);
        }
        apply::run(db, pending, self.namespace, action).await.map_err(MigrateError::with_owner_hint)
    }
}

/// Declares the program's aggregates as far as the role allows, and checks them against earlier declarations.
async fn declare_aggregates(db: &DatabaseConnection) -> Result<(), MigrateError> {
    let Some(mut declared) = StoreError::unless_denied(names::declarations(db).await)? else { return Ok(()) };
    let tenant_types: BTreeSet<&str> =
        AggregateDescriptor::all().filter(|known| known.requires_tenant).map(|known| known.name).collect();
    let missing = undeclared_aggregates(&declared.sequence_names)?;
    if !missing.is_empty() {
        StoreError::unless_denied(names::declare(db, &missing, &tenant_types).await)?;
        // A concurrent declaration may have won.
        declared = names::declarations(db).await?;
        undeclared_aggregates(&declared.sequence_names)?;
    }
    // The requirement is never cleared here, because this program may be older than the one that added it.
    for name in tenant_types {
        if declared.sequence_names.contains_key(name) && !declared.tenant_types.contains(name) {
            StoreError::unless_denied(names::require_tenant(db, name).await)?;
        }
    }
    Ok(())
}

/// Returns the sequence names of the aggregates that are missing from `declared`, or fails if one contradicts it.
///
/// Omits a name on which the program's own aggregates disagree, so that `outbox_append` rejects it.
fn undeclared_aggregates(
    declared: &BTreeMap<String, String>,
) -> Result<BTreeMap<&'static str, &'static str>, MigrateError> {
    let mut missing = BTreeMap::new();
    for &AggregateDescriptor { name, sequence_name, .. } in AggregateDescriptor::all() {
        // A declaration also makes its sequence name an original name, which cannot have a former name itself.
        let conflict = declared.iter().find(|&(other, original)| {
            original != sequence_name && (other == name || other == sequence_name || original == name)
        });
        if let Some((_, original)) = conflict {
            return Err(MigrateError::Refused(format!(
                "cannot declare aggregate `{name}`: its original name is `{original}` in `outbox_aggregates`, but \
                 `{sequence_name}` in this program; correct `formerly` or `sequence`, or delete the row if it is wrong"
            )));
        }
        if !declared.contains_key(name)
            && AggregateDescriptor::all().all(|other| other.name != name || other.sequence_name == sequence_name)
        {
            missing.insert(name, sequence_name);
        }
    }
    Ok(missing)
}

/// Checks that `schema` is fully migrated and that this build can use its revision.
///
/// # Errors
/// Returns [`StoreError::NotMigrated`], [`StoreError::SchemaVersion`] or [`StoreError::Tables`] if it is not,
/// [`StoreError::Setting`] if autocommit is off, or another variant if a query fails.
pub async fn check_schema(db: &DatabaseConnection, schema: Schema) -> Result<(), StoreError> {
    check_tables(db, schema).await
}

/// Returns the schemas that exist in the database and that the role can access, regardless of their revisions.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn installed_schemas(db: &DatabaseConnection) -> Result<Vec<Schema>, StoreError> {
    let tables = overview::tables(db).await?;
    Ok(Schema::ALL.into_iter().filter(|schema| tables.iter().any(|table| table.name == schema.main_table())).collect())
}

/// Drops the tables of `schema`, if they exist. **This deletes unpublished or parked events.**
///
/// Use it to reset a test database or a clone, after stopping its producers, relays and consumers. If cancelled, it may
/// finish in a background task.
///
/// # Errors
/// Returns [`MigrateError::Refused`] instead of dropping an unrelated table. On MySQL and MariaDB, a failure can
/// leave some of the tables; call it again before you migrate.
pub async fn drop_tables(db: &DatabaseConnection, schema: Schema) -> Result<(), MigrateError> {
    apply::run(db, vec![schema], None, Action::Drop).await.map(drop)
}
