//! Migrations and the stored format.

mod galera;
mod lanes;
mod log;
mod mariadb;
mod migrations;
mod own_schema;
mod reuse;
mod schema_version;
mod sql_append;
mod upgrade;
