//! Runs the checks, in the order of their findings.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;

use super::{
    consumers::{add_outbox_advice, check_job},
    finding::{Finding, Severity, finding, not_checked, passed},
    jobs::check_undeclared,
    log::{check_local_types, check_retention, check_sequence_numbers, check_sequences},
    new_handlers::check_new_handlers,
    privileges::{check_access, check_privileges},
    projections::{check_delayed_erasures, check_omissions},
    publishing::find_unserved,
    secrets::check_secrets,
    settings::{check_idle_transactions, check_settings},
    status::check_status,
    subscriptions::check_subscription,
    tables::{check_disk, check_indexes, describe_tables},
};
use crate::{
    admin::status::status,
    db::StoreError,
    store::{
        inbox::registry,
        migrations::{self, Schema},
        outbox::debezium,
        sql_mode,
        stats::{consumers, doctor, jobs, overview, subscriptions},
    },
    telemetry,
};

/// Checks the schema, indexes, privileges, sequences, server settings, relays, consumers and sagas. Changes no data.
///
/// It also looks for the events that a consumer has passed before it gained their handler, and for aggregates that were
/// renamed without `formerly`, in the newest events and a sample of older ones.
/// Two notes report the disk use and the tables that retention never deletes from. On PostgreSQL, it lists the
/// roles that can read or write the tables.
///
/// # Errors
/// Returns [`StoreError`] if the database cannot be queried. Missing tables and an incompatible revision are reported
/// as findings instead.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{self, unstable::Severity}};
///
/// async fn print_warnings(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
///     for finding in admin::unstable::examine(db).await? {
///         if finding.severity >= Severity::Warning {
///             println!("{}: {} ({})", finding.subject, finding.found, finding.remedy);
///         }
///     }
///     Ok(())
/// }
/// ```
pub async fn examine(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let (mut findings, tables) = run_bounded_checks(db).await?;
    let mut schemas = Vec::new();
    for schema in Schema::ALL {
        // Another revision may have other indexes and columns, and is already a finding.
        if tables.contains(schema.main_table())
            && StoreError::unless_denied(migrations::check_revision(db, schema).await).is_ok()
        {
            schemas.push(schema);
        }
    }
    if !schemas.is_empty() {
        findings.extend(check_indexes(db, &schemas).await);
        findings.extend(check_privileges(db, &schemas).await);
        findings.extend(check_access(db, &schemas).await);
    }
    if tables.contains("outbox_pending") {
        findings.extend(check_local_types(db).await);
        // Other findings report the tables that cannot be read.
        findings.extend(check_secrets(db).await.unwrap_or_default());
        findings.push(check_sequences(db).await);
        let numbers = check_sequence_numbers(db).await;
        // Both checks can fail for the same reason.
        if !findings.contains(&numbers) {
            findings.push(numbers);
        }
    }
    if schemas.contains(&Schema::Inbox) {
        let checked = check_new_handlers(db).await;
        findings.extend(checked.unwrap_or_else(|error| vec![not_checked("new handlers", &error)]));
    }
    // A halt is a problem already, and so is a table that cannot be read.
    findings.extend(check_delayed_erasures(db).await.unwrap_or_default());
    // If the sizes cannot be read, `status` has failed too, which is already a finding.
    findings.extend(check_disk(db).await.unwrap_or_default());
    Ok(findings)
}

/// Like [`examine`], but omits indexes, privileges, the log and disk use. Its cost is independent of the log's size.
///
/// # Errors
/// Returns [`StoreError`] if the database cannot be queried.
pub async fn examine_quickly(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    Ok(run_bounded_checks(db).await?.0)
}

/// The findings and the library's tables.
type BoundedChecks = (Vec<Finding>, BTreeSet<String>);

fn run_bounded_checks(db: &DatabaseConnection) -> BoxFuture<'_, Result<BoundedChecks, StoreError>> {
    Box::pin(async move {
        let mut tables = doctor::table_names(db).await?;
        let schemas = migrations::find_schemas(db, &tables).await?;
        if schemas.is_empty() {
            let found = "no outbox or inbox tables exist, or this role cannot access them";
            let remedy = "run `outbox migrate` to create them. If they are in another schema, add it to the URL: \
            `postgres://…/shop?options=-csearch_path%3Dpublic,NAME`";
            return Ok((vec![finding("tables", Severity::Problem, found, remedy)], BTreeSet::new()));
        }
        tables.retain(|table| Schema::ALL.iter().any(|schema| schema.tables().contains(&table.as_str())));

        let mut findings = Vec::new();
        let mut blocking = Vec::new();
        let (mut is_copy, mut is_mismatched) = (false, false);
        for schema in schemas {
            let checked = migrations::check_tables(db, schema).await;
            is_mismatched |= matches!(checked, Err(StoreError::Tables { .. }));
            findings.extend(describe_tables(schema, checked)?);
            // `describe_tables` has reported why the meta table cannot be read.
            is_copy |= migrations::is_copy(db, schema).await.unwrap_or(false);
            match schema.check_settings(db).await {
                Err(StoreError::Setting { problem, remedy }) => {
                    blocking.push(finding("settings", Severity::Problem, problem, remedy));
                }
                result => result?,
            }
        }
        // The other checks would draw wrong conclusions, for example from the wrong one of two inboxes.
        if is_mismatched {
            return Ok((findings, BTreeSet::new()));
        }
        blocking.dedup();
        // The producers may set the mode on their own connections.
        if sql_mode::is_lenient(db).await? {
            blocking.push(finding("settings", Severity::Warning, sql_mode::PROBLEM, sql_mode::REMEDY));
        }
        if findings.is_empty() {
            findings.push(passed("tables", format!("{} present", tables.len())));
        }
        if is_copy {
            let found = "this database is marked as a copy, so services need OUTBOX_COPY and run no effects";
            let remedy = "if it is the production database, run `outbox mark-copy --undo --reason TEXT`";
            findings.push(finding("copy", Severity::Warning, found, remedy));
        }
        let settings = doctor::settings(db).await?;
        // Other findings report an inbox that cannot be read.
        if tables.contains("outbox_consumer_registry") && registry::list(db).await.is_ok_and(|all| !all.is_empty()) {
            blocking.extend(check_idle_transactions(&settings));
        }
        findings.extend(check_settings(db.get_database_backend(), &settings, blocking));

        let has_outbox = tables.contains("outbox_pending");
        let mut consumers = Vec::new();
        let mut cut_off = Vec::new();
        match status(db).await {
            Ok(status) => {
                // Other findings report an inbox that cannot be read.
                let inputs = consumers::inputs(db).await.unwrap_or_default();
                let unserved = find_unserved(&status, &inputs);
                findings.extend(check_status(&status, &unserved));
                if has_outbox {
                    findings.extend(check_publication(db).await);
                }
                if !status.parked.is_empty() {
                    let jobs = StoreError::unless_denied(overview::failing_jobs(db).await)?;
                    findings.extend(jobs.iter().flatten().filter_map(check_job));
                }
                for projection in status.consumers.iter().filter(|consumer| consumer.is_projection) {
                    findings.extend(check_omissions(db, &projection.name).await?);
                }
                add_outbox_advice(&mut findings, &status, &inputs);
                if status.uses_only_feed() {
                    cut_off = unserved;
                }
                consumers = status.consumers;
            }
            // Continue, because other findings usually show the cause, such as a missing table or privilege.
            Err(error) => {
                let remedy = "fix the other findings, then check again";
                let unreadable = finding("relays", Severity::Problem, "the tables cannot be read", remedy);
                findings.push(unreadable.quoting(&telemetry::chain(&error)));
            }
        }
        if has_outbox {
            // Other findings show why these queries fail, such as a missing table or privilege.
            findings.extend(check_undeclared(&jobs::list(db).await.unwrap_or_default(), &consumers));
            let subscriptions = subscriptions::list(db).await.unwrap_or_default();
            // A consumer that is cut off needs its subscription to recover, so its removal must not be suggested.
            for subscription in subscriptions.iter().filter(|subscription| !cut_off.contains(&subscription.consumer)) {
                let health = consumers.iter().find(|consumer| consumer.name == subscription.consumer);
                findings.push(check_subscription(subscription, health));
            }
            findings.extend(check_retention(db).await.unwrap_or_else(|error| vec![not_checked("retention", &error)]));
        }
        Ok((findings, tables))
    })
}

async fn check_publication(db: &DatabaseConnection) -> Option<Finding> {
    // The query fails on a standby.
    let connector = debezium::connector_state(db).await.ok()?.filter(|connector| !connector.has_publication)?;
    let found = format!("publication `{}` was altered or dropped, so Debezium may miss events", connector.slot);
    let remedy = "stop the connector, run `outbox debezium enable` with the same slot, and start it again";
    Some(finding("slots", Severity::Problem, found, remedy))
}
