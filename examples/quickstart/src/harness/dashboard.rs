//! Serves the dashboard, with a quarantined event to repair.

use anyhow::{Context as _, Result, ensure};
use chrono::NaiveDate;
use outbox_dashboard::{Access, Dashboard};
use outbox_runtime::{consumer::permanent, prelude::*, transport::StartFrom};
use sea_orm::DatabaseConnection;

use super::journal;
use crate::domain;

const CONSUMER: &str = "refunds";
/// The customer with the first purchase in the input.
const CUSTOMER: i32 = 4;

/// A customer asked for their money back.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "refund.requested", version = 1, redact(bank_account))]
pub struct RefundRequested {
    pub date: NaiveDate,
    pub cents: i64,
    pub bank_account: String,
}

/// The refunds of one customer. It has no table, so its events are appended directly.
#[aggregate(name = "refund_account", key = i32, events(RefundRequested))]
pub struct RefundAccount;

async fn check_refund(refund: RefundRequested, _: Delivery, _: &Tx) -> Result<()> {
    ensure!(refund.cents > 0, permanent(format!("cannot refund {} cents: the amount must be positive", refund.cents)));
    Ok(())
}

/// Requests three refunds, of which the first is invalid and blocks the others.
async fn request_refunds(db: &DatabaseConnection) -> Result<()> {
    transact(db, async |tx| {
        for (day, cents) in [(5, -2_933), (20, 2_973), (30, 1_496)] {
            let date = NaiveDate::from_ymd_opt(1997, 1, day).unwrap_or_default();
            let refund = RefundRequested { date, cents, bank_account: "DE02 1203 0000 0000 2020 51".into() };
            RefundAccount::append(tx, CUSTOMER, refund).await?;
        }
        Ok(())
    })
    .await
}

/// Runs the consumers and the dashboard until the process is interrupted.
#[expect(clippy::print_stdout, reason = "the example prints its URL")]
pub async fn serve(db: &DatabaseConnection) -> Result<()> {
    let service = domain::service(db, DatabaseTransport::new(db.clone()), journal::attach_to_revenue, journal::attach)
        .consumer(CONSUMER, |consumer| consumer.start_from(StartFrom::Now).on(check_refund))
        .start()
        .await?;
    let mut status = service.status().consumer(CONSUMER).context("unknown consumer")?;
    request_refunds(db).await?;
    status.wait_for(|status| status.parked >= 3).await?;

    let server = Dashboard::new(db.clone(), |_| Access::repair("demo").with_reveal()).bind_local(0).await?;
    println!("\n5. Repair an event. A refund has a negative amount, and blocks the two refunds after it");
    println!("dashboard: {}", server.url());
    println!("Open the parked events, select the event and correct its payload. Press Ctrl-C to stop.");
    tokio::select! {
        result = server.run() => result?,
        result = service.run_until(async { drop(tokio::signal::ctrl_c().await) }) => result?,
    }
    Ok(())
}
