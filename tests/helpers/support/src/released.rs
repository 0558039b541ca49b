//! The tables of earlier releases.

use std::fs;

use sea_orm::DbBackend;

/// Returns the output of `outbox migrate --sql` in 0.1.0.
pub fn schema_of_0_1(backend: DbBackend) -> String {
    let dialect = match backend {
        DbBackend::Postgres => "postgres",
        DbBackend::MySql => "mysql",
        _ => "sqlite",
    };
    let path = format!("{}/../../data/released/0.1/{dialect}.sql", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(path).unwrap().replace('\r', "")
}
