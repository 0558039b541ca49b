use loco_rs::schema::{ColType, create_table_without_timestamps, drop_table};
use sea_orm_migration::prelude::*;

#[derive(DeriveMigrationName)]
pub struct Migration;

#[async_trait::async_trait]
impl MigrationTrait for Migration {
    async fn up(&self, m: &SchemaManager) -> Result<(), DbErr> {
        let orders = [("id", ColType::PkAuto), ("dish", ColType::String), ("revision", ColType::Integer)];
        create_table_without_timestamps(m, "orders", &orders, &[]).await?;
        let tickets = [("id", ColType::PkAuto), ("order_id", ColType::BigInteger), ("dish", ColType::String)];
        create_table_without_timestamps(m, "tickets", &tickets, &[]).await
    }

    async fn down(&self, m: &SchemaManager) -> Result<(), DbErr> {
        drop_table(m, "tickets").await?;
        drop_table(m, "orders").await
    }
}
