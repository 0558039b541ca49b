//! The application's consumers, saga, projection, index, relay and schedule.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use chrono::DateTime;
use outbox_runtime::{
    RetryPolicy, ServiceBuilder,
    consumer::permanent,
    event::{Erased, REPLAY_HEADER},
    prelude::*,
    saga::Saga,
    testing::LocalTransport,
};
use sea_orm::{ActiveModelTrait as _, DatabaseConnection, Set};

use super::{
    Run,
    events::{
        AssignGuide, Booked, Calendar, Excursion, Extended, GuideAssigned, NightEnded, Registered, ReminderDue,
        ReserveSeat, SeatReserved, Tour, TourConfirmed, TourPaid, TourRequested,
    },
    outside::Outside,
    sql::{aggregate_of, integer, record},
};

mod ledger {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "hotel_ledger")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub line: i64,
        pub entry: String,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

/// Returns the broker of the consumer `partner`. The relay does not publish to it, so it carries only replays.
pub fn partner_broker() -> Result<LocalTransport> {
    Ok(LocalTransport::new(["partner"])?)
}

/// Returns the service without its schedule.
pub fn service(db: &DatabaseConnection, run: Run, partner_broker: &LocalTransport) -> Result<ServiceBuilder> {
    let outside = Outside { db: db.clone(), run };
    let saga = excursion()?;
    Ok(Service::builder(db.clone())
        .add_relay(Relay::builder(db.clone(), outside.clone()).beside_feed().retries(retries()))
        .consumer("billing", |consumer| billing(consumer.retries(retries()), outside.clone()))
        .consumer("desk", |consumer| desk(consumer, run))
        .consumer("excursions", |consumer| consumer.saga(saga))
        .consumer("guides", |consumer| guides(consumer.retries(retries()), run))
        .add_consumer(
            partner(Consumer::builder(db.clone(), "partner").retries(retries()), run),
            partner_broker.source("partner")?,
        )
        .projection("ledger", |projection| ledger(projection, run))
        .index("search", outside))
}

/// Adds three nights of a second each, which end at `opening` and after it.
///
/// The schedule then ends, so the number of occurrences does not depend on the age of a dump.
pub fn with_schedule(service: ServiceBuilder, opening: i64) -> ServiceBuilder {
    service.recurring(Recurring {
        aggregate: Calendar,
        name: "nights",
        schedule: move |after| {
            (opening..opening + 3).filter_map(|second| DateTime::from_timestamp(second, 0)).find(|time| *time > after)
        },
        missed: Missed::All,
        event: move |due_at| NightEnded { night: due_at.timestamp() - opening + 1 },
    })
}

/// Returns the time that the first run has passed to [`with_schedule`].
pub async fn opening(db: &DatabaseConnection) -> Result<i64> {
    integer(db, "SELECT unix_seconds FROM hotel_opening", vec![]).await
}

/// Keeps an event failing throughout the first run, and makes it due soon afterwards.
fn retries() -> RetryPolicy {
    RetryPolicy::default().max_attempts(1_000).backoff(Duration::from_secs(3), Duration::from_secs(3))
}

async fn note(tx: &Tx, run: Run, delivery: &Delivery, entry: &str) -> Result<()> {
    record(tx, run, delivery.consumer(), delivery.envelope(), entry).await
}

fn billing(consumer: ConsumerBuilder, outside: Outside) -> ConsumerBuilder {
    let run = outside.run;
    let charge = async move |_: Booked, delivery: Delivery, effects: Effects| {
        Ok(effects.idempotent("charge", async |key| Ok(outside.charge(key, delivery.envelope()).await?)).await?)
    };
    consumer
        .on_with_effects(
            charge,
            async move |booked: Booked, delivery: Delivery, outcome: EffectOutcome<String>, tx: &Tx| {
                ensure!(run == Run::Second || delivery.aggregate_id() != "2", "the printer is jammed");
                let EffectOutcome::Completed(receipt) = outcome else { bail!("the charge has no receipt") };
                note(tx, run, &delivery, &format!("{} cents on {receipt}", booked.cents)).await
            },
        )
        .on(async move |extended: Extended, delivery: Delivery, tx: &Tx| {
            if run == Run::First && extended.nights == 30 {
                return Err(permanent(anyhow!("the stay is too long")));
            }
            note(tx, run, &delivery, &format!("{} nights", extended.nights)).await
        })
}

fn desk(consumer: ConsumerBuilder, run: Run) -> ConsumerBuilder {
    consumer
        .on(async move |registered: Registered, delivery: Delivery, tx: &Tx| {
            note(tx, run, &delivery, if registered.email.is_empty() { "no address" } else { "welcomed" }).await
        })
        .on(async move |_: Erased, delivery: Delivery, tx: &Tx| note(tx, run, &delivery, "forgotten").await)
        .on(async move |due: ReminderDue, delivery: Delivery, tx: &Tx| note(tx, run, &delivery, &due.topic).await)
        .on(async move |ended: NightEnded, delivery: Delivery, tx: &Tx| {
            note(tx, run, &delivery, &format!("night {}", ended.night)).await
        })
}

fn excursion() -> Result<Saga> {
    let timeout = Duration::from_hours(365 * 24);
    Ok(Saga::builder("excursion")
        .starts_on(|event: TourRequested| (event.tour, Excursion { tour: event.tour, parts: Vec::new() }))
        .step("seat", timeout, |state| ReserveSeat { tour: state.tour })
        .done_with(|event: &SeatReserved| event.tour, |state, event| state.parts.push(event.seat.clone()))
        .read_only()
        .step("guide", timeout, |state| AssignGuide { tour: state.tour })
        .done_with(|event: &GuideAssigned| event.tour, |state, event| state.parts.push(event.guide.clone()))
        .read_only()
        .wait_for_with(
            "payment",
            timeout,
            |event: &TourPaid| event.tour,
            |state, event| state.parts.push(format!("{} cents", event.cents)),
        )
        .ignore_unused::<TourPaid>()
        .read_only()
        .on_completed(|state| TourConfirmed { parts: state.parts.clone() })
        .build()?)
}

/// The saga's participant.
fn guides(consumer: ConsumerBuilder, run: Run) -> ConsumerBuilder {
    consumer
        .on(async move |ReserveSeat { tour }: ReserveSeat, delivery: Delivery, tx: &Tx| {
            Tour::append(tx, tour, SeatReserved { tour, seat: format!("{run} seat") }).await?;
            note(tx, run, &delivery, "seat").await
        })
        .on(async move |AssignGuide { tour }: AssignGuide, delivery: Delivery, tx: &Tx| {
            ensure!(run == Run::Second, "no guide is free");
            Tour::append(tx, tour, GuideAssigned { tour, guide: format!("{run} guide") }).await?;
            note(tx, run, &delivery, "guide").await
        })
        .on(async move |confirmed: TourConfirmed, delivery: Delivery, tx: &Tx| {
            note(tx, run, &delivery, &confirmed.parts.join(" + ")).await
        })
}

fn partner(consumer: ConsumerBuilder, run: Run) -> ConsumerBuilder {
    consumer.on(async move |_: Booked, delivery: Delivery, tx: &Tx| {
        ensure!(run == Run::Second, "the partner is closed");
        note(tx, run, &delivery, if delivery.headers().contains_key(REPLAY_HEADER) { "replayed" } else { "live" }).await
    })
}

/// Lists the events of all bookings in one order. Each line names its run, so that a rebuild would change it.
fn ledger(projection: ProjectionBuilder, run: Run) -> ProjectionBuilder {
    async fn add_line(tx: &Tx, run: Run, delivery: &Delivery, entry: String) -> Result<()> {
        let line = integer(tx, "SELECT count(*) FROM hotel_ledger", vec![]).await?;
        let entry = format!("{run} {}: {entry}", aggregate_of(delivery.envelope()));
        ledger::ActiveModel { line: Set(line), entry: Set(entry) }.insert(tx).await?;
        Ok(())
    }

    projection
        .entity(ledger::Entity)
        .on(async move |booked: Booked, delivery: Delivery, tx: &Tx| {
            add_line(tx, run, &delivery, format!("{} cents", booked.cents)).await
        })
        .on(async move |extended: Extended, delivery: Delivery, tx: &Tx| {
            add_line(tx, run, &delivery, format!("{} nights", extended.nights)).await
        })
}
