//! Checks the revision, columns, indexes and size of the tables.

use std::cmp::Reverse;

use sea_orm::{DatabaseConnection, DbBackend};

use super::finding::{Finding, Severity, finding, not_checked, passed};
use crate::{
    db::StoreError,
    store::{
        migrations::{
            Schema,
            indexes::{self, Defect, Index},
        },
        stats::overview,
    },
};

/// The growing tables that no retention applies to.
const PERMANENT_TABLES: [&str; 7] = [
    "outbox_sequences",
    "outbox_audit",
    "outbox_consumer_positions",
    "outbox_consumer_repairs",
    "outbox_consumer_erasures",
    "outbox_consumer_omissions",
    "outbox_consumer_saga_keys",
];

/// Describes the result of checking the revision and the columns of `schema`. Returns `None` if they are usable.
pub(super) fn describe_tables(schema: Schema, checked: Result<(), StoreError>) -> Result<Option<Finding>, StoreError> {
    let name = schema.name();
    let migrate = "run `outbox migrate` with this version of the library";
    let (found, remedy) = match StoreError::unless_denied(checked) {
        Ok(Some(())) => return Ok(None),
        Ok(None) => {
            let found = format!("this role cannot read the {name} schema revision");
            let remedy = "use a role with the privileges of `outbox_operator`";
            return Ok(Some(finding("tables", Severity::Note, found, remedy)));
        }
        Err(StoreError::Setting { .. }) => {
            (format!("the {name} schema revision cannot be checked"), "fix the settings")
        }
        Err(StoreError::NotMigrated) => (format!("the {name} migration has not run or has not finished"), migrate),
        Err(ref error @ StoreError::SchemaVersion { found, expected, .. }) => {
            let remedy = if found < expected { migrate } else { "upgrade to the release that migrated this database" };
            (error.to_string(), remedy)
        }
        Err(StoreError::Tables { problem, .. }) => {
            (format!("the {name} tables do not match this build: {problem}"), migrate)
        }
        Err(error) => return Err(error),
    };
    Ok(Some(finding("tables", Severity::Problem, found, remedy)))
}

pub(super) async fn check_indexes(db: &DatabaseConnection, schemas: &[Schema]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for &schema in schemas {
        match indexes::defects(db, schema).await {
            Ok(defects) => findings.extend(defects.iter().map(|(index, defect)| describe_index(index, *defect))),
            Err(error) => findings.push(not_checked("indexes", &error)),
        }
    }
    if findings.is_empty() {
        findings.push(passed("indexes", "none is missing from this role's tables"));
    }
    findings
}

fn describe_index(Index { table, name, create }: &Index, defect: Defect) -> Finding {
    let (state, remedy) = match defect {
        Defect::Missing => ("missing", format!("as the table's owner, run `{create}`")),
        Defect::Invalid => (
            "invalid",
            format!("unless it is still being built, run `REINDEX INDEX CONCURRENTLY {name}` as the table's owner"),
        ),
    };
    finding("indexes", Severity::Problem, format!("index {name} of {table} is {state}"), &remedy)
}

pub(super) async fn check_disk(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut tables = overview::tables(db).await?;
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    tables.sort_by_key(|table| Reverse(table.bytes));
    let describe = |table: &overview::TableStats| match table.bytes {
        Some(bytes) => format!("{} ({})", table.name, format_size(bytes)),
        None => table.name.clone(),
    };
    let found = if db.get_database_backend() == DbBackend::Sqlite {
        format!("the database file uses {}", format_size(overview::sqlite_file_bytes(db).await?))
    } else {
        let total = format_size(tables.iter().filter_map(|table| table.bytes).sum());
        let largest: Vec<_> = tables.iter().take(3).map(describe).collect();
        format!("this role's outbox and inbox tables use {total}; the largest are {}", largest.join(", "))
    };
    let mut findings = vec![finding("disk", Severity::Note, found, "to limit growth, see \"Retention\" in the guide")];
    tables.retain(|table| PERMANENT_TABLES.contains(&table.name.as_str()));
    if !tables.is_empty() {
        let names: Vec<_> = tables.iter().map(describe).collect();
        let found = format!("retention never deletes from {}", names.join(", "));
        findings.push(finding("disk", Severity::Note, found, "allow space for every aggregate, repair and erasure"));
    }
    Ok(findings)
}

fn format_size(bytes: i64) -> String {
    if bytes < 100_000 {
        return "under 0.1 MB".to_owned();
    }
    let (tenths, unit) = if bytes < 1_000_000_000 { (bytes / 100_000, "MB") } else { (bytes / 100_000_000, "GB") };
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}
