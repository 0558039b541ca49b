//! Fills an empty database, and stops with every kind of work in progress.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use chrono::{DateTime, Utc};
use outbox_runtime::{
    admin::repair::{self, Audit, Change, EventRepair, Reason, Target},
    aggregate::{Append, IdempotencyKey, with_tenant},
    event::EventOf,
    prelude::*,
    replay::{Replay, Selection},
    testing::LocalTransport,
    transact_once,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};

use super::{
    Run, TENANT, book_once,
    events::{Booked, Booking, Extended, Lodger, Registered, ReminderDue, Tour, TourPaid, TourRequested},
    service::{partner_broker, service, with_schedule},
    sql::{execute, integer},
};

const TABLES: &str = include_str!("tables.sql");

/// Every service stops gracefully, so the database has no leases that a later one must wait for.
pub async fn run(db: &DatabaseConnection) -> Result<()> {
    outbox_runtime::migrate(db).await?;
    db.execute_unprepared(TABLES).await?;

    let broker = partner_broker()?;
    let running = service(db, Run::First, &broker)?.start().await?;
    until(db, r#"outbox_consumer_registry WHERE record LIKE '%"live"%'"#, 7).await?;
    Box::pin(park_a_replay(db, broker.clone())).await?;
    Box::pin(make_bookings_fail(db)).await?;
    Box::pin(begin_the_saga(db)).await?;
    Box::pin(register_lodgers(db)).await?;
    until(db, "hotel_ledger", 12).await?;
    until(db, "hotel_journal", 38).await?;
    until(db, "outbox_consumer_parked", 7).await?;
    until(db, "outbox_pending", 4).await?;
    running.stop().await?;

    let selection = Selection::of("booking").aggregate("1").recipient("billing");
    Box::pin(Replay::publish(db.clone(), selection, DatabaseTransport::new(db.clone())).run()).await?;
    until(db, "outbox_feed WHERE headers IS NOT NULL", 1).await?;

    // A service without consumers stores the first occurrence, and stops before that is due.
    let opening = Utc::now().timestamp() + 10;
    execute(db, "INSERT INTO hotel_opening VALUES (?)", vec![opening.into()]).await?;
    let running = with_schedule(Service::builder(db.clone()), opening).start().await?;
    until(db, "outbox_timers", 1).await?;
    running.stop().await?;

    Box::pin(leave_pending_work(db)).await?;
    until(db, "outbox_pending", 12).await?;
    until(db, "outbox_timers", 4).await
}

async fn park_a_replay(db: &DatabaseConnection, broker: LocalTransport) -> Result<()> {
    book(db, 1, 100).await?;
    until(db, "hotel_journal", 3).await?;
    Replay::publish(db.clone(), Selection::of("booking").recipient("partner"), broker).run().await?;
    until(db, "outbox_consumer_parked", 1).await
}

async fn make_bookings_fail(db: &DatabaseConnection) -> Result<()> {
    // The handler fails after the charge.
    book(db, 2, 200).await?;
    extend(db, 2, 2).await?;
    // The response to the charge is lost.
    book(db, 3, 300).await?;
    // The consumer quarantines the second event.
    book(db, 4, 400).await?;
    extend(db, 4, 30).await?;
    extend(db, 4, 4).await?;
    // The relay quarantines one booking, and retries the other.
    append_for_tenant(db, 5, Booked { cents: 500 }).await?;
    append_for_tenant(db, 5, Extended { nights: 5 }).await?;
    book(db, 6, 600).await?;
    extend(db, 6, 6).await?;
    with_tenant(TENANT, book_once_for_tenant(db)).await?;
    until(db, "outbox_holds", 2).await?;

    // A retry fails too, and leaves an audit entry.
    let held = repair::list(db, Target::Outbox, None, 10).await?;
    let rejected = held.iter().find(|event| event.reason == Reason::Rejected && event.aggregate_id == "5");
    let retry = EventRepair::new(Target::Outbox, rejected.context("no quarantined event")?.event_id, Change::Retry);
    retry.apply(db, Audit::new("ada", "raised the limit")).await?;
    until(db, "outbox_holds WHERE state = 'quarantined'", 1).await
}

/// Leaves the saga at its second step, with the event of the third in its buffer.
async fn begin_the_saga(db: &DatabaseConnection) -> Result<()> {
    transact(db, async |tx: &Tx| anyhow::Ok(Tour::append(tx, 1, TourRequested { tour: 1 }).await?)).await?;
    until(db, "outbox_consumer_parked WHERE consumer_name = 'guides'", 1).await?;
    transact(db, async |tx: &Tx| anyhow::Ok(Tour::append(tx, 1, TourPaid { tour: 1, cents: 900 }).await?)).await?;
    until(db, "outbox_consumer_saga_buffer", 1).await
}

async fn register_lodgers(db: &DatabaseConnection) -> Result<()> {
    register(db, 1, "ada@kept.example").await?;
    register(db, 2, "bob@erased.example").await?;
    register(db, 3, "cyd@erased.example").await?;
    until(db, "hotel_documents WHERE content IS NOT NULL", 3).await?;
    until(db, "hotel_journal WHERE subject LIKE '%lodger%'", 6).await?;
    erase(db, 2).await?;
    until(db, "hotel_documents WHERE content IS NOT NULL", 2).await?;
    // The engine fails for this document.
    register(db, 4, "dee@kept.example").await?;
    until(db, "outbox_consumer_documents WHERE attempt_count > 0", 1).await
}

/// Saves events and timers while no service is running.
async fn leave_pending_work(db: &DatabaseConnection) -> Result<()> {
    extend(db, 1, 1).await?;
    append_for_tenant(db, 1, Extended { nights: 7 }).await?;
    book_once(db, Run::First, 8, 800).await?;
    extend(db, 8, 8).await?;

    erase(db, 3).await?;
    register(db, 5, "eve@erased.example").await?;
    erase(db, 5).await?;
    register(db, 6, "fay@kept.example").await?;

    remind(db, 1, "breakfast", Utc::now()).await?;
    with_tenant(TENANT, remind_for_tenant(db)).await?;
    remind(db, 2, "jubilee", "2500-01-02T03:04:05Z".parse()?).await
}

async fn book(db: &DatabaseConnection, id: i64, cents: i64) -> Result<()> {
    transact(db, async |tx: &Tx| Ok(Booking::append(tx, id, Booked { cents }).await.map(drop)?)).await
}

pub async fn extend(db: &DatabaseConnection, id: i64, nights: i64) -> Result<()> {
    transact(db, async |tx: &Tx| Ok(Booking::append(tx, id, Extended { nights }).await.map(drop)?)).await
}

async fn remind(db: &DatabaseConnection, id: i64, topic: &'static str, due_at: DateTime<Utc>) -> Result<()> {
    transact(db, async |tx: &Tx| {
        Ok(Booking::schedule_timer_for(tx, id, topic, due_at, ReminderDue { topic: topic.into() }).await?)
    })
    .await
}

/// Formats 0 and 1 allowed bookings with and without a tenant. To store the same rows, this type uses their sequences
/// under a name that no `#[aggregate]` declares.
struct TenantBooking;

impl Append for TenantBooking {
    type Key = i64;
    const __NAME: &'static str = "tenant_booking";
    const __SEQUENCE_NAME: &'static str = "booking";
}

impl EventOf<TenantBooking> for Booked {}
impl EventOf<TenantBooking> for Extended {}
impl EventOf<TenantBooking> for ReminderDue {}

async fn restore_name(tx: &Tx, table: &str) -> Result<()> {
    let sql = format!("UPDATE {table} SET aggregate_type = 'booking' WHERE aggregate_type = 'tenant_booking'");
    tx.execute_unprepared(&sql).await?;
    Ok(())
}

async fn append_for_tenant(db: &DatabaseConnection, id: i64, event: impl EventOf<TenantBooking> + Clone) -> Result<()> {
    let append = transact(db, async move |tx: &Tx| {
        TenantBooking::append(tx, id, event).await?;
        restore_name(tx, "outbox_events").await
    });
    with_tenant(TENANT, append).await
}

async fn book_once_for_tenant(db: &DatabaseConnection) -> Result<String> {
    transact_once(db, IdempotencyKey::new("request-1", "700"), async |tx: &Tx| {
        TenantBooking::append(tx, 1, Booked { cents: 700 }).await?;
        restore_name(tx, "outbox_events").await?;
        Ok("old booking 1".to_owned())
    })
    .await
}

async fn remind_for_tenant(db: &DatabaseConnection) -> Result<()> {
    transact(db, async |tx: &Tx| {
        TenantBooking::schedule_timer_for(tx, 1, "checkout", Utc::now(), ReminderDue { topic: "checkout".into() })
            .await?;
        restore_name(tx, "outbox_timers").await
    })
    .await
}

async fn register(db: &DatabaseConnection, id: i64, email: &'static str) -> Result<()> {
    transact(db, async |tx: &Tx| {
        execute(tx, "INSERT INTO hotel_lodgers VALUES (?, ?)", vec![id.into(), email.into()]).await?;
        Lodger::append(tx, id, Registered { email: email.into() }).await?;
        Ok(())
    })
    .await
}

async fn erase(db: &DatabaseConnection, id: i64) -> Result<()> {
    transact(db, async |tx: &Tx| {
        execute(tx, "DELETE FROM hotel_lodgers WHERE id = ?", vec![id.into()]).await?;
        Lodger::erase(tx, id).await?;
        Ok(())
    })
    .await
}

/// Waits until `rows`, which is a table with an optional condition, has the expected count.
async fn until(db: &DatabaseConnection, rows: &str, expected: i64) -> Result<()> {
    let started = Instant::now();
    loop {
        let found = integer(db, &format!("SELECT count(*) FROM {rows}"), vec![]).await?;
        if found == expected {
            return Ok(());
        }
        ensure!(started.elapsed() < Duration::from_secs(30), "{rows} has {found} rows instead of {expected}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
