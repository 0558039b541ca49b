//! The aggregate used by the benchmarks.

use outbox_runtime::prelude::*;
use sea_orm::entity::prelude::*;

/// Serializes like `peer_driver::Event`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bench.changed", version = 1)]
pub struct Changed {
    pub aggregate: i32,
    pub sequence: i32,
    pub note: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<Line>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Line {
    pub product_id: i32,
    pub sku: String,
    pub quantity: i32,
    pub unit_cents: i32,
}

impl From<peer_driver::Event> for Changed {
    fn from(event: peer_driver::Event) -> Self {
        let lines = event.lines.into_iter().map(|line| Line {
            product_id: line.product_id,
            sku: line.sku,
            quantity: line.quantity,
            unit_cents: line.unit_cents,
        });
        Self { aggregate: event.aggregate, sequence: event.sequence, note: event.note, lines: lines.collect() }
    }
}

#[aggregate(root = Order, name = "bench_order", events(Changed))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "bench_orders")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: Uuid,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    pub fn create(change: peer_driver::Change) -> Self {
        let mut order = Self::new(Model { id: change.id, cents: change.cents() });
        order.emit(Changed::from(change.event));
        order
    }

    pub fn raise(&mut self, event: peer_driver::Event) {
        self.cents += 1;
        self.emit(Changed::from(event));
    }
}

/// Updates a row without reading it, as the other libraries do.
pub async fn update(db: &DatabaseConnection, change: peer_driver::Change) -> Result<(), DbErr> {
    let row = ActiveModel { id: sea_orm::Unchanged(change.id), cents: sea_orm::Set(change.cents()) };
    let id = change.id;
    let event = Changed::from(change.event);
    transact(db, async move |tx: &Tx| {
        row.update(tx).await?;
        Order::append(tx, id, event).await?;
        Ok::<_, DbErr>(())
    })
    .await
}
