//! Decides what a migration must do to a schema, or why it must refuse. Changes nothing.

use super::{
    check::Revisions,
    columns::{self, Columns, Layout},
    error::MigrateError,
    format_0,
    schema::Schema,
    script::{INITIAL_REVISION, REVISION},
    second_inbox,
    session::{Object, Session},
};
use crate::db::{Dialect, StoreError};

/// The work that one schema needs.
pub(super) struct SchemaPlan {
    pub(super) schema: Schema,
    /// The revision to upgrade from, or `None` if the tables must be created.
    pub(super) from: Option<u16>,
    /// The existing objects that have the schema's current names.
    pub(super) objects: Vec<Object>,
}

impl SchemaPlan {
    pub(super) fn has_second_inbox(&self) -> bool {
        self.schema == Schema::Inbox && self.from == Some(0) && !self.objects.is_empty()
    }
}

/// Returns `None` if `schema` is up to date.
pub(super) async fn to_migrate(session: &Session, schema: Schema) -> Result<Option<SchemaPlan>, MigrateError> {
    let (dialect, meta) = (session.dialect(), schema.meta_table());
    let objects = session.objects(schema).await?;
    let found = read_columns(session, schema).await?;
    if format_0::has_inbox(&found) {
        return from_old_inbox(session, &found, objects).await.map(Some);
    }
    let revisions = if let Some(revisions) = read_revisions(session, schema, &found, meta).await? {
        revisions
    } else {
        check_marked(&objects)?;
        // Resuming an interrupted migration would give existing sequences a new producer ID.
        let has_table = objects.iter().any(|object| object.name == "outbox_sequences");
        if !has_table || !session.exists("SELECT 1 FROM outbox_sequences LIMIT 1").await? {
            return Ok(Some(SchemaPlan { schema, from: None, objects }));
        }
        // Another Galera node may have migrated and saved since the revision was read.
        read_revisions(session, schema, &found, meta).await?.ok_or_else(|| MigrateError::missing_version(meta))?
    };
    let recorded = u16::try_from(revisions.current).ok();
    let Some(revision) = recorded.filter(|revision| (INITIAL_REVISION..=REVISION).contains(revision)) else {
        revisions.check(schema)?;
        return Ok(None);
    };
    // Another Galera node may have finished its migration since the first query.
    let found = read_columns(session, schema).await?;
    let (from, expected) = if revision == INITIAL_REVISION && schema == Schema::Outbox && format_0::is_outbox(&found) {
        (0, format_0::expected(schema, dialect))
    } else {
        (revision, columns::expected(schema, dialect, revision))
    };
    check_columns(schema, &found, &expected)?;
    // An application's table may have the name of one that a migration adds.
    check_marked(
        objects.iter().filter(|object| schema.tables().contains(&object.name) && !expected.contains_key(object.name)),
    )?;
    Ok((from < REVISION).then_some(SchemaPlan { schema, from: Some(from), objects }))
}

async fn from_old_inbox(session: &Session, found: &Columns, objects: Vec<Object>) -> Result<SchemaPlan, MigrateError> {
    let (schema, meta) = (Schema::Inbox, format_0::INBOX_META);
    // The upgrade replaces and renames a view. If two nodes do so at once, MariaDB 10.11 can deadlock one of them.
    let galera = "SHOW VARIABLES WHERE Variable_name = 'wsrep_on' AND Value = 'ON'";
    if session.dialect() == Dialect::MySql && session.exists(galera).await? {
        return Err(MigrateError::Refused(
            "cannot upgrade an inbox of format 0 on a Galera cluster, whose nodes share no lock; print the script with \
             `outbox migrate --sql mysql --from 0`, and run it on one node"
                .into(),
        ));
    }
    check_columns(schema, found, &format_0::expected(schema, session.dialect()))?;
    read_revisions(session, schema, found, meta).await?.ok_or_else(|| MigrateError::missing_version(meta))?;
    if !found.has(schema.meta_table(), "only_row") {
        check_marked(&objects)?;
    }
    let step = SchemaPlan { schema, from: Some(0), objects };
    if step.has_second_inbox() {
        second_inbox::check(session, &step.objects).await?;
    }
    Ok(step)
}

/// Returns the objects to drop, or fails if one may be the application's.
pub(super) async fn to_drop(session: &Session, schema: Schema) -> Result<Vec<Object>, MigrateError> {
    let objects = session.objects(schema).await?;
    let found = read_columns(session, schema).await?;
    if format_0::has_inbox(&found) && objects.is_empty() {
        return Err(MigrateError::Refused("cannot drop an inbox of format 0; run `outbox migrate` first".into()));
    }
    if read_revisions(session, schema, &found, schema.meta_table()).await?.is_none() {
        check_marked(&objects)?;
    }
    Ok(objects)
}

async fn read_columns(session: &Session, schema: Schema) -> Result<Columns, StoreError> {
    Ok(Columns::new(session.fetch(columns::query(schema, session.dialect())).await?))
}

fn check_marked<'a>(objects: impl IntoIterator<Item = &'a Object>) -> Result<(), MigrateError> {
    match objects.into_iter().find(|object| !object.is_marked) {
        Some(Object { name, .. }) => Err(MigrateError::Refused(format!(
            "cannot migrate: `{name}` already exists and was not created by outbox-runtime; rename it and try again"
        ))),
        None => Ok(()),
    }
}

fn check_columns(schema: Schema, found: &Columns, expected: &Layout) -> Result<(), MigrateError> {
    match columns::describe(&found.compare(expected)) {
        Some(problem) => Err(MigrateError::Refused(format!(
            "cannot migrate: the {} tables match no released format: {problem}; migrate as their owner, and undo \
             any manual change. Tables that are older than format 0 (`902ce315`) cannot be upgraded",
            schema.name()
        ))),
        None => Ok(()),
    }
}

/// Returns the revisions in `meta`, or `None` if that table is missing or unrelated, or is empty on MySQL.
async fn read_revisions(
    session: &Session,
    schema: Schema,
    found: &Columns,
    meta: &str,
) -> Result<Option<Revisions>, MigrateError> {
    // A failed statement would abort a PostgreSQL transaction.
    if !found.has(meta, "only_row") {
        return Ok(None);
    }
    if !Revisions::COLUMNS.split(", ").all(|column| found.has(meta, column)) {
        check_columns(schema, found, &columns::expected(schema, session.dialect(), INITIAL_REVISION))?;
    }
    let select = session.dialect().statement(format!("SELECT {} FROM {meta}", Revisions::COLUMNS), []);
    match session.fetch(select).await?.pop() {
        // Only on MySQL can an interrupted migration leave the table empty.
        None if session.dialect() != Dialect::MySql => Err(MigrateError::missing_version(meta)),
        revisions => Ok(revisions),
    }
}
