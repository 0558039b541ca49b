//! Observes and bypasses PostgreSQL's notifications.

use std::time::Duration;

use sea_orm::sqlx::postgres::PgListener;

use crate::TestDb;

/// Long enough for a busy machine. Only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Inserts a pending event with plain SQL, bypassing both the in-process signal and `NOTIFY`.
pub async fn insert_without_notification(db: &TestDb, nth: u32) {
    let id = format!("00000000-0000-7000-8000-{nth:012}");
    db.run(&format!(
        "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
           event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
         schema_version, payload, occurred_at)
         VALUES ((SELECT producer_id FROM outbox_meta), 'order', '{id}', \
           '{id}', 'order', '{id}', 1, 'order.raised', 1, '{{\"by_cents\": 1}}', now())"
    ))
    .await;
    db.run(&format!("INSERT INTO outbox_pending (lane, event_id) VALUES (3, '{id}')")).await;
}

pub async fn channel(db: &TestDb) -> String {
    let sql = "SELECT 'outbox_' || relnamespace::text FROM pg_class WHERE oid = 'outbox_pending'::regclass";
    db.texts(sql).await.remove(0)
}

pub async fn listener(db: &TestDb, channel: &str) -> PgListener {
    let mut listener = PgListener::connect(&db.url).await.unwrap();
    listener.listen(channel).await.unwrap();
    listener
}

/// Listens on the channel of the outbox in `db`.
pub async fn subscribe(db: &TestDb) -> PgListener {
    listener(db, &channel(db).await).await
}

pub async fn next_payload(listener: &mut PgListener) -> String {
    let received = tokio::time::timeout(TIMEOUT, listener.recv()).await;
    received.expect("no notification arrived").unwrap().payload().to_owned()
}
