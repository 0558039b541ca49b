//! Migrations and the stored format.

mod columns;
mod format_0;
mod galera;
mod growth;
mod lanes;
mod log;
mod mariadb;
mod migrations;
mod own_schema;
mod reuse;
mod schema_version;
mod second_inbox;
mod sql_append;
mod upgrade;
