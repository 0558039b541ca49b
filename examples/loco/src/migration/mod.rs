//! The application's tables. The initializer creates those of the library.

use sea_orm_migration::{MigrationTrait, MigratorTrait};

mod m20260101_000001_orders;

pub struct Migrator;

impl MigratorTrait for Migrator {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        vec![Box::new(m20260101_000001_orders::Migration)]
    }
}
