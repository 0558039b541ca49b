//! The tables: how they are made, and what stands in them.

mod lanes;
mod log;
mod mariadb;
mod migrate;
mod schema_version;
mod upgrade;
