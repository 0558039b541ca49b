//! Baseline that executes the library's SQL directly through sqlx. PostgreSQL only.

use anyhow::{Context as _, Result};
use chrono::{DateTime, Utc};
use outbox_runtime::prelude::*;
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbBackend, EntityTrait as _, Statement, TransactionTrait as _,
    sqlx::{self, AssertSqlSafe, PgConnection, PgPool},
};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    database::connect_with,
    order::{self, Order, Placed, Raised},
};

/// SQL captured from `pg_prepared_statements`, so that it always matches the library's.
#[derive(Clone, Debug)]
pub(super) struct Statements {
    insert: String,
    update: String,
    /// Appends a single event.
    append: String,
    append_many: String,
}

impl Statements {
    /// Inserts and updates an order, then reads back the statements that were prepared.
    pub(super) async fn capture(url: &str) -> Result<Self> {
        let db = connect_with(url, 1).await?;
        let mut order = Order::place(0);
        order.save(&db).await?;
        order.raise(1);
        order.raise(1);
        order.save(&db).await?;
        let sql = "SELECT statement FROM pg_prepared_statements";
        let prepared: Vec<String> = sqlx::query_scalar(sql).fetch_all(db.get_postgres_connection_pool()).await?;
        db.close().await?;
        let find = |fragment: &str, is_batch: bool| {
            let is_match = |text: &&String| text.contains(fragment) && text.contains("unnest") == is_batch;
            prepared
                .iter()
                .find(is_match)
                .cloned()
                .with_context(|| format!("no prepared statement contains {fragment:?}"))
        };
        Ok(Self {
            insert: find("INSERT INTO \"bench_orders\"", false)?,
            update: find("UPDATE \"bench_orders\"", false)?,
            append: find("INSERT INTO outbox_events", false)?,
            append_many: find("INSERT INTO outbox_events", true)?,
        })
    }

    /// Inserts `orders` rows with one event each.
    pub(super) async fn place(&self, pool: &PgPool, orders: u32) -> Result<()> {
        let mut tx = pool.begin().await?;
        let mut events = EventColumns::default();
        for cents in 0..i64::from(orders) {
            let id = Uuid::now_v7();
            sqlx::query(AssertSqlSafe(&*self.insert)).bind(id).bind(cents).fetch_one(&mut *tx).await?;
            let placed = Placed { cents, note: "a payload of an ordinary size".into() };
            events.add(id, Placed::TYPE, serde_json::to_value(placed)?);
        }
        self.append(&mut tx, events).await?;
        Ok(tx.commit().await?)
    }

    /// Inserts the rows with SeaORM's `insert_many`, and appends one event for each.
    pub(super) async fn insert_many(&self, db: &DatabaseConnection, rows: Vec<order::ActiveModel>) -> Result<()> {
        let (tx, mut events) = (db.begin().await?, EventColumns::default());
        for model in order::Entity::insert_many(rows).exec_with_returning(&tx).await? {
            let placed = Placed { cents: model.cents, note: "a payload of an ordinary size".into() };
            events.add(model.id, Placed::TYPE, serde_json::to_value(placed)?);
        }
        let count = events.ids.len();
        let (name, types) = (vec!["bench_order".to_owned(); count], vec![Placed::TYPE.to_owned(); count]);
        let values = [
            events.ids.into(),
            name.clone().into(),
            name.into(),
            events.aggregates.clone().into(),
            events.lanes.into(),
            types.into(),
            vec![1_i32; count].into(),
            events.payloads.into(),
            vec![json!({}); count].into(),
            events.timestamps.into(),
            events.aggregates.into(),
        ];
        tx.query_all_raw(Statement::from_sql_and_values(DbBackend::Postgres, &self.append_many, values)).await?;
        Ok(tx.commit().await?)
    }

    /// Updates a row and appends `times` events.
    pub(super) async fn raise(&self, pool: &PgPool, id: Uuid, cents: i64, times: u32) -> Result<()> {
        let mut tx = pool.begin().await?;
        sqlx::query(AssertSqlSafe(&*self.update)).bind(cents).bind(id).fetch_one(&mut *tx).await?;
        let mut events = EventColumns::default();
        for _ in 0..times {
            let raised = Raised { by: 1, note: "a payload of an ordinary size".into() };
            events.add(id, Raised::TYPE, serde_json::to_value(raised)?);
        }
        self.append(&mut tx, events).await?;
        Ok(tx.commit().await?)
    }

    async fn append(&self, tx: &mut PgConnection, events: EventColumns) -> Result<()> {
        const BIND_HINT: &str = "append failed; check that these parameters still match the library's statement";
        if let ([id], [aggregate], [lane], [ty], [payload], [at]) =
            (&*events.ids, &*events.aggregates, &*events.lanes, &*events.types, &*events.payloads, &*events.timestamps)
        {
            let append = sqlx::query(AssertSqlSafe(&*self.append))
                .bind("bench_order")
                .bind(aggregate)
                .bind(id)
                .bind("bench_order")
                .bind(ty)
                .bind(1_i32)
                .bind(payload)
                .bind(json!({}))
                .bind(at)
                .bind(lane)
                .bind(aggregate);
            append.fetch_one(tx).await.context(BIND_HINT)?;
            return Ok(());
        }
        let count = events.ids.len();
        let name = vec!["bench_order"; count];
        let append = sqlx::query(AssertSqlSafe(&*self.append_many))
            .bind(events.ids)
            .bind(name.clone())
            .bind(name)
            .bind(&events.aggregates)
            .bind(events.lanes)
            .bind(events.types)
            .bind(vec![1_i32; count])
            .bind(events.payloads)
            .bind(vec![json!({}); count])
            .bind(events.timestamps)
            .bind(&events.aggregates);
        append.fetch_all(tx).await.context(BIND_HINT)?;
        Ok(())
    }
}

/// Events stored as one array per column, for `unnest`.
#[derive(Default)]
struct EventColumns {
    ids: Vec<Uuid>,
    aggregates: Vec<String>,
    lanes: Vec<i64>,
    types: Vec<&'static str>,
    payloads: Vec<Value>,
    timestamps: Vec<DateTime<Utc>>,
}

impl EventColumns {
    fn add(&mut self, aggregate: Uuid, ty: &'static str, payload: Value) {
        self.ids.push(Uuid::now_v7());
        self.aggregates.push(aggregate.to_string());
        // This does not need to match the library's lane hash.
        self.lanes.push(i64::from(aggregate.as_fields().0 ^ u32::from(aggregate.as_fields().1)) & 0x7fff_ffff);
        self.types.push(ty);
        self.payloads.push(payload);
        self.timestamps.push(Utc::now());
    }
}
