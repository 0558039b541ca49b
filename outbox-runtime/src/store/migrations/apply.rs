//! Creates, upgrades and drops schemas.
//!
//! PostgreSQL and SQLite make all changes in one transaction. MySQL commits each statement, so its tables have a
//! comment that distinguishes the remains of an interrupted migration from an application's tables. An interrupted
//! upgrade starts over, and ignores the errors of the statements that have already taken effect.
//!
//! The lock covers only one node of a Galera cluster. A migration that collides with another node's starts over, and
//! resumes it like an interrupted one.

use std::time::{Duration, Instant};

use sea_orm::DatabaseConnection;

use super::{
    error::MigrateError,
    format_0, placement,
    plan::{self, SchemaPlan},
    schema::Schema,
    script::{self, INITIAL_REVISION},
    second_inbox,
    session::{LOCK_TIMEOUT, Object, Session, TABLE_LOCK_TIMEOUT},
};
use crate::{
    db::{Dialect, SpawnOnDrop, StoreError, is_already_applied, is_transient, mysql_number},
    fault::{FaultPoint, reach},
};

/// Each collision means that another node has executed a statement, so this exceeds the number of statements.
const MAX_COLLISIONS: usize = 100;
const COLLISION_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Makes the same checks as `Migrate`, but changes nothing.
    DryRun,
    Migrate {
        lanes: u16,
    },
    Drop,
}

enum Outcome {
    Done(Vec<Schema>),
    /// Nothing was changed, because this kind of process seems to use tables of format 0.
    InUse(&'static str),
}

/// Performs `action` and returns the schemas that it applies to. A `namespace` must be valid, and needs PostgreSQL.
///
/// If cancelled, it finishes in a background task. MySQL's lock would otherwise return to the pool with its connection.
pub(crate) async fn run(
    db: &DatabaseConnection,
    schemas: Vec<Schema>,
    namespace: Option<&str>,
    action: Action,
) -> Result<Vec<Schema>, MigrateError> {
    let (backend, started) = (db.get_database_backend(), Instant::now());
    let mut collisions = 0;
    loop {
        let error = match attempt(db, schemas.clone(), namespace.map(str::to_owned), action).await {
            Ok(Outcome::Done(schemas)) => return Ok(schemas),
            // It may have been killed a moment ago. Waiting without the lock lets a live process show itself on SQLite.
            Ok(Outcome::InUse(_)) if started.elapsed() < format_0::STOP_TIMEOUT => {
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            Ok(Outcome::InUse(process)) => return Err(MigrateError::still_running(process)),
            Err(MigrateError::Store(error)) => error,
            Err(error) => return Err(error),
        };
        if collisions < MAX_COLLISIONS && is_collision(&error) {
            collisions += 1;
            tokio::time::sleep(COLLISION_DELAY).await;
        } else if Dialect::of(db)? != Dialect::Sqlite
            && error.database_error().is_some_and(|error| is_transient(backend, error))
            && started.elapsed() < LOCK_TIMEOUT
        {
            tracing::warn!("cannot migrate while another transaction uses the tables; retrying");
            tokio::time::sleep(TABLE_LOCK_TIMEOUT).await;
        } else {
            return Err(error.into());
        }
    }
}

/// Returns whether another Galera node created a table or row first, renamed a table, or won the certification of a
/// transaction.
fn is_collision(error: &StoreError) -> bool {
    matches!(error.database_error().and_then(mysql_number), Some(1050 | 1062 | 1146 | 1213 | 1020))
}

async fn attempt(
    db: &DatabaseConnection,
    schemas: Vec<Schema>,
    namespace: Option<String>,
    action: Action,
) -> Result<Outcome, MigrateError> {
    let session = Session::begin(db).await?;
    SpawnOnDrop::new(async move {
        let result = perform(&session, schemas, namespace.as_deref(), action).await;
        match result {
            Ok(_) => session.commit().await?,
            Err(_) => session.abort().await,
        }
        result
    })
    .await
}

async fn perform(
    session: &Session,
    schemas: Vec<Schema>,
    namespace: Option<&str>,
    action: Action,
) -> Result<Outcome, MigrateError> {
    session.lock().await?;
    if action == Action::Drop {
        for &schema in &schemas {
            drop_objects(session, schema, &plan::to_drop(session, schema).await?).await?;
        }
        return Ok(Outcome::Done(schemas));
    }
    if let Some(namespace) = namespace {
        placement::check_reachable(session, &schemas, namespace).await?;
    }
    // Check every schema before the first change, which MySQL cannot roll back.
    let mut steps = Vec::new();
    for schema in schemas {
        steps.extend(plan::to_migrate(session, schema).await?);
    }
    for step in steps.iter().filter(|step| step.from == Some(0)) {
        if let Some(process) = format_0::find_process(session, step.schema).await? {
            return Ok(Outcome::InUse(process));
        }
    }
    let changed = steps.iter().map(|step| step.schema).collect();
    let (new, existing): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| step.from.is_none());
    if session.dialect() == Dialect::Postgres && namespace.is_none() && !new.is_empty() {
        placement::check_default_namespace(session).await?;
    }
    if let Action::Migrate { lanes } = action {
        upgrade_all(session, &existing).await?;
        create_all(session, &new, namespace, lanes).await?;
    }
    Ok(Outcome::Done(changed))
}

async fn upgrade_all(session: &Session, steps: &[SchemaPlan]) -> Result<(), MigrateError> {
    if steps.is_empty() {
        return Ok(());
    }
    session.prepare_upgrade().await?;
    // This can still refuse, so it comes first.
    if let Some(step) = steps.iter().find(|step| step.has_second_inbox()) {
        second_inbox::discard(session, &step.objects).await?;
    }
    for SchemaPlan { schema, from, .. } in steps {
        let from = from.unwrap_or(INITIAL_REVISION);
        let mut script = script::upgrade(*schema, session.dialect(), from);
        if session.dialect() == Dialect::Postgres {
            script = script::in_existing_namespace(*schema, from, &script, true);
        }
        upgrade(session, &script).await?;
    }
    Ok(())
}

async fn upgrade(session: &Session, script: &str) -> Result<(), StoreError> {
    for statement in script::statements(script) {
        match session.execute(&statement).await {
            Err(error) if error.database_error().is_some_and(is_already_applied) => {}
            result => result?,
        }
        reach(FaultPoint::DuringMigration).await?;
    }
    // A script without DDL is still in the transaction that `Session::commit` rolls back.
    if session.dialect() == Dialect::MySql && !script.is_empty() {
        session.execute("COMMIT").await?;
    }
    Ok(())
}

async fn create_all(
    session: &Session,
    steps: &[SchemaPlan],
    namespace: Option<&str>,
    lanes: u16,
) -> Result<(), StoreError> {
    if let Some(namespace) = namespace.filter(|_| !steps.is_empty()) {
        // SeaORM's `Migrator::fresh` drops the tables in `public`, but leaves functions that would hide the new ones.
        for step in steps {
            drop_objects(session, step.schema, &step.objects).await?;
        }
        let create = script::create_namespace(namespace);
        session.execute(&format!("{create}; SET LOCAL search_path = \"{namespace}\"")).await?;
    }
    for SchemaPlan { schema, objects, .. } in steps {
        create(session, *schema, lanes, objects).await?;
        upgrade(session, &script::upgrade(*schema, session.dialect(), INITIAL_REVISION)).await?;
    }
    Ok(())
}

async fn create(session: &Session, schema: Schema, lanes: u16, existing: &[Object]) -> Result<(), StoreError> {
    let statements = script::statements(&script::initial(schema, session.dialect(), lanes));
    let is_mysql = session.dialect() == Dialect::MySql;
    for (index, statement) in statements.iter().enumerate() {
        if is_mysql && statement.contains("INSERT INTO outbox_lanes") {
            // The lanes commit with the revision, so a node that loses to another cannot replace lanes in use.
            session.execute("START TRANSACTION").await?;
            // An interrupted script may have used another number of lanes.
            if existing.iter().any(|object| object.name == "outbox_lanes") {
                session.execute("DELETE FROM outbox_lanes").await?;
            }
        }
        if !existing.iter().any(|object| script::creates(statement, object.name)) {
            session.execute(statement).await?;
        }
        if is_mysql && index + 1 == statements.len() {
            session.execute("COMMIT").await?;
        }
        reach(FaultPoint::DuringMigration).await?;
    }
    Ok(())
}

async fn drop_objects(session: &Session, schema: Schema, objects: &[Object]) -> Result<(), StoreError> {
    for Object { name, .. } in objects {
        let kind = if schema.functions().contains(name) {
            "FUNCTION"
        } else if schema.views().contains(name) {
            "VIEW"
        } else {
            "TABLE"
        };
        session.execute(&format!("DROP {kind} {name}")).await?;
    }
    Ok(())
}
