//! Tests that the check detects deliberately corrupted journals.

use anyhow::Result;
use chrono::NaiveDate;
use sea_orm::{ConnectionTrait as _, DatabaseConnection};

use super::{EventKind, EventRecord, Journal, Summary, check, expected_events};
use crate::{
    domain::{loyalty::Tier, revenue, tiers},
    harness::{database, journal},
    input::Purchase,
};

/// Returns five purchases by two customers, which cause one tier upgrade.
fn purchases() -> Vec<Purchase> {
    let date = NaiveDate::default();
    let discs = 1;
    let amounts = [(7, 6_000), (8, 500), (7, 5_000), (8, 100), (7, 0)];
    let purchase = |(number, (customer, cents))| Purchase { number, customer, date, discs, cents };
    (1..).zip(amounts).map(purchase).collect()
}

/// Writes correct journals, modifies them with `sql` and runs the check.
async fn check_after(sql: &str) -> Result<Summary> {
    let records = expected_events(&purchases());
    let db = database::open("sqlite::memory:", false).await?;
    for record in &records {
        let consumer = if record.kind == EventKind::Purchase { revenue::NAME } else { tiers::NAME };
        journal::append(&db, consumer, *record).await?;
    }
    db.execute_unprepared(sql).await?;
    Ok(check(&records, &read_journals(&db).await?))
}

async fn read_journals(db: &DatabaseConnection) -> Result<[Journal; 2]> {
    let revenue = journal::read(db, revenue::NAME, EventKind::Purchase).await?;
    Ok([revenue, journal::read(db, tiers::NAME, EventKind::TierRaised).await?])
}

const CLEAN: Summary = Summary { events: 6, published: 6, lost: 0, phantom: 0, inversions: 0, double_effects: 0 };

#[test]
fn expected_events_include_tier_upgrades() {
    let records = expected_events(&purchases());
    assert_eq!(records.len(), 6);
    assert_eq!(records.get(3), Some(&EventRecord::tier_raised(7, Tier::Silver, 11_000)));
}

#[tokio::test]
async fn correct_journals_pass() -> Result<()> {
    let summary = check_after("SELECT 1").await?;
    assert_eq!(summary, CLEAN);
    assert!(summary.is_clean());
    assert_eq!(summary.to_string(), "events=6 published=6 lost=0 phantom=0 inversions=0 double_effects=0");
    Ok(())
}

#[tokio::test]
async fn missing_effect_counts_as_lost() -> Result<()> {
    let summary = check_after("DELETE FROM journal WHERE consumer = 'revenue' AND number = 2").await?;
    assert_eq!(summary, Summary { published: 5, lost: 1, ..CLEAN });
    assert!(!summary.is_clean());
    Ok(())
}

#[tokio::test]
async fn unexpected_effect_counts_as_phantom() -> Result<()> {
    let sql = "INSERT INTO journal (consumer, customer, number, cents) VALUES ('revenue', 7, 99, 100)";
    assert_eq!(check_after(sql).await?, Summary { phantom: 1, ..CLEAN });
    Ok(())
}

#[tokio::test]
async fn wrong_amount_counts_as_lost_and_phantom() -> Result<()> {
    let summary = check_after("UPDATE journal SET cents = cents + 1 WHERE consumer = 'tiers'").await?;
    assert_eq!(summary, Summary { published: 5, lost: 1, phantom: 1, ..CLEAN });
    Ok(())
}

#[tokio::test]
async fn late_duplicate_counts_only_as_double_effect() -> Result<()> {
    let sql = "INSERT INTO journal (consumer, customer, number, cents) \
        SELECT consumer, customer, number, cents FROM journal WHERE number <= 2";
    // The statement duplicates purchases 1 and 2 and the upgrade to rank 1.
    assert_eq!(check_after(sql).await?, Summary { double_effects: 3, ..CLEAN });
    Ok(())
}

#[tokio::test]
async fn reordered_effect_counts_as_inversion() -> Result<()> {
    // Move customer 7's last purchase before the other two. Its order relative to customer 8 does not matter.
    let sql = "UPDATE journal SET id = -1 WHERE consumer = 'revenue' AND number = 5";
    assert_eq!(check_after(sql).await?, Summary { inversions: 2, ..CLEAN });
    Ok(())
}
