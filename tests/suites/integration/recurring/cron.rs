//! The guide's recipe for cron expressions and time zones.

use outbox_runtime::{ServiceBuilder, prelude::*, testing::TestService};
use outbox_test_support::{TestDb, test_service::DAY};
use sea_orm::ConnectionTrait as _;

// ANCHOR: cron
use chrono::{DateTime, NaiveDate, TimeDelta, Utc};
use croner::parser::{CronParser, FixedTimeRule};
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};

pub fn cron(expression: &str, zone: &str) -> anyhow::Result<impl Fn(DateTime<Utc>) -> Option<DateTime<Utc>> + use<>> {
    let zone = TimeZone::get(zone)?;
    // By default, a list such as `30 2,14 * * *` loses a run in spring and repeats one in autumn.
    let cron = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression)?;
    // Rejects a date that never occurs, such as 30 February.
    cron.find_next_occurrence(&ZonedDateTime::UNIX_EPOCH, false)?;
    Ok(move |after: DateTime<Utc>| {
        let after = ZonedDateTime::new(Timestamp::from_second(after.timestamp()).ok()?, zone.clone());
        let next = cron.find_next_occurrence(&after, false).ok()?;
        DateTime::from_timestamp(next.timestamp().as_second(), 0)
    })
}

pub fn local_date(time: DateTime<Utc>, zone: &str) -> anyhow::Result<NaiveDate> {
    let date = Timestamp::from_second(time.timestamp())?.in_tz(zone)?.date();
    Ok(date.to_string().parse()?)
}
// ANCHOR_END: cron

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_job.report_due", version = 1)]
pub struct ReportDue {
    pub due_at: DateTime<Utc>,
}

#[aggregate(name = "recipe_job", key = String, events(ReportDue))]
pub struct Job;

async fn store_report(tx: &Tx, day: NaiveDate) -> anyhow::Result<()> {
    tx.execute_unprepared(&format!("INSERT INTO reports VALUES ('{day}')")).await?;
    Ok(())
}

// ANCHOR: report
const ZONE: &str = "Europe/London";

async fn write_report(event: ReportDue, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let day = local_date(event.due_at, ZONE)? - TimeDelta::days(1);
    store_report(tx, day).await
}

fn service(db: sea_orm::DatabaseConnection) -> anyhow::Result<ServiceBuilder> {
    Ok(Service::builder(db)
        .recurring(Recurring {
            aggregate: Job,
            name: "report",
            schedule: cron("0 0 * * *", ZONE)?,
            missed: Missed::All,
            event: |due_at| ReportDue { due_at },
        })
        .consumer("reports", |consumer| consumer.on(write_report)))
}
// ANCHOR_END: report

async fn reported_days(db: &TestDb, start: &str) -> Vec<String> {
    db.run("CREATE TABLE reports (day text)").await;
    let builder = TestService::builder().service(service(db.conn.clone()).unwrap()).start_at(start.parse().unwrap());
    builder.start().await.unwrap().advance(4 * DAY).await.unwrap();
    db.texts("SELECT day FROM reports ORDER BY day").await
}

#[databases(sqlite)]
async fn report_repeats_no_day_when_summer_time_begins(db: TestDb) {
    let days = reported_days(&db, "2030-03-29T12:00:00Z").await;
    assert_eq!(days, ["2030-03-29", "2030-03-30", "2030-03-31", "2030-04-01"]);
}

#[databases(sqlite)]
async fn report_skips_no_day_when_summer_time_ends(db: TestDb) {
    let days = reported_days(&db, "2030-10-25T12:00:00Z").await;
    assert_eq!(days, ["2030-10-25", "2030-10-26", "2030-10-27", "2030-10-28"]);
}
