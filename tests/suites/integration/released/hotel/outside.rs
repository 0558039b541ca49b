//! The broker, the payment gateway and the search engine.

use anyhow::{Result, ensure};
use outbox_runtime::{
    consumer::{ExternalIndex, IndexWrite},
    prelude::*,
};
use sea_orm::{DatabaseConnection, prelude::Uuid};

use super::{
    Run,
    events::Registered,
    sql::{aggregate_of, column, execute, record},
};

#[derive(Clone)]
pub struct Outside {
    pub db: DatabaseConnection,
    pub run: Run,
}

impl Outside {
    /// Charges a booking once for each key, and returns the receipt.
    pub async fn charge(&self, key: Uuid, event: &Envelope) -> Result<String> {
        let Self { db, run } = self;
        let find = "SELECT receipt FROM hotel_charges WHERE idempotency_key = ?";
        if let Some(receipt) = column::<String>(db, find, vec![key.to_string().into()]).await?.pop() {
            ensure!(*run == Run::Second, "the response was lost again");
            record(db, *run, "gateway", event, "known key").await?;
            return Ok(receipt);
        }
        let receipt = format!("{run} receipt {}", event.context.aggregate_id);
        execute(db, "INSERT INTO hotel_charges VALUES (?, ?)", vec![key.to_string().into(), receipt.clone().into()])
            .await?;
        record(db, *run, "gateway", event, "charged").await?;
        ensure!(*run == Run::Second || aggregate_of(event) != "booking 3", "the response was lost");
        Ok(receipt)
    }
}

impl Publisher for Outside {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        match (self.run, aggregate_of(event).as_str()) {
            (Run::First, "booking acme/5") => return Err(PublishError::rejected("the message is too large")),
            (Run::First, "booking 6") => return Err(PublishError::rejected_retryable("the topic is missing")),
            _ => {}
        }
        let name = event.event_type.trim_start_matches("hotel.");
        record(&self.db, self.run, "broker", event, name).await.map_err(PublishError::unavailable)
    }

    fn destination(&self) -> Destination {
        Destination::broker("Journal", Some("hotel"))
    }
}

impl ExternalIndex for Outside {
    type Event = Registered;
    type Id = i64;
    type Document = String;

    async fn affected(&self, _: Registered, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(vec![delivery.aggregate_key()?])
    }

    async fn erased(&self, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(if delivery.aggregate_type() == "lodger" { vec![delivery.aggregate_key()?] } else { vec![] })
    }

    async fn ids(&self, after: Option<i64>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        let sql = format!("SELECT id FROM hotel_lodgers WHERE id > ? ORDER BY id LIMIT {limit}");
        column(db, &sql, vec![after.unwrap_or(0).into()]).await
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        let mut documents = Vec::new();
        for &id in ids {
            let found = column::<String>(db, "SELECT email FROM hotel_lodgers WHERE id = ?", vec![id.into()]).await?;
            documents.extend(found.into_iter().map(|email| (id, email)));
        }
        Ok(documents)
    }

    async fn send(&self, writes: Vec<IndexWrite<i64, String>>) -> Result<()> {
        let Self { db, run } = self;
        ensure!(*run == Run::Second || writes.iter().all(|write| write.id != 4), "the engine is down");
        for IndexWrite { id, version, document } in writes {
            if column::<i64>(db, "SELECT id FROM hotel_documents WHERE id = ?", vec![id.into()]).await?.is_empty() {
                execute(db, "INSERT INTO hotel_documents VALUES (?, -1, NULL)", vec![id.into()]).await?;
            }
            let content = document.map(|email| format!("{run} {email}"));
            let update = "UPDATE hotel_documents SET version = ?, content = ? WHERE id = ? AND version < ?";
            execute(db, update, vec![version.into(), content.into(), id.into(), version.into()]).await?;
        }
        Ok(())
    }
}
