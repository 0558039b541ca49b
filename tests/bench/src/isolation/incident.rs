//! The incidents: their events, and the handlers that fail on them.

use std::{process, thread, time::Duration};

use anyhow::{Result, bail};
use clap::ValueEnum;
use outbox_runtime::{
    aggregate::save_all,
    consumer::{ConsumerState, unavailable},
    prelude::*,
};
use sea_orm::DatabaseConnection;
use tokio::time::sleep;

use crate::{
    database_transport::setup::{CONSUMER, record, wait_for},
    order::{Order, Placed, Raised},
};

/// The amount that marks an order as part of an incident. Only other orders are recorded in `bench_applied`.
const FAULTY: i64 = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Incident {
    /// 100 aggregates return `unavailable`.
    Unavailable,
    /// A bug fails 10,000 events.
    Bug,
    /// One event crashes each of three replicas that handles it.
    Crash,
    /// 1,000 events of one aggregate have a 100 ms effect.
    Slow,
    /// A consumer with `rate_limit(10)` receives 1,000 events that it does not handle, and then 50 per second.
    Unhandled,
    /// A handler blocks its thread on one of two replicas.
    Blocked,
}

impl Incident {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Unavailable => "100 unavailable aggregates",
            Self::Bug => "10,000 failing events",
            Self::Crash => "an event that crashes 3 replicas",
            Self::Slow => "1,000 slow events of one aggregate",
            Self::Unhandled => "unhandled events under a rate limit",
            Self::Blocked => "a blocked thread on 1 of 2 replicas",
        }
    }

    /// Starts a service, and waits until its source is connected.
    pub(super) async fn start_service(self, db: &DatabaseConnection) -> Result<Service> {
        let builder = Service::builder(db.clone());
        let service = builder.consumer(CONSUMER, |consumer| self.configure(consumer)).start().await?;
        wait_for(&service, CONSUMER, |status| status.state() == ConsumerState::Running).await?;
        Ok(service)
    }

    fn configure(self, consumer: ConsumerBuilder) -> ConsumerBuilder {
        let consumer =
            consumer.on(
                async move |event: Placed, delivery: Delivery, tx: &Tx| {
                    if event.cents == FAULTY { self.handle_faulty() } else { record(event, delivery, tx).await }
                },
            );
        match self {
            Self::Slow => consumer.effects(slow_effect).on(async |_: Raised, _: Delivery, _: &Tx| Ok(())),
            Self::Unhandled => consumer.rate_limit(10),
            _ => consumer,
        }
    }

    fn handle_faulty(self) -> Result<(), HandlerError> {
        match self {
            Self::Unavailable => Err(unavailable("HTTP 503")),
            Self::Bug => bail!("deliberate failure"),
            // Like an abort, this runs no destructors, but it leaves no core dump.
            Self::Crash => process::exit(1),
            Self::Blocked => loop {
                thread::park();
            },
            Self::Slow | Self::Unhandled => Ok(()),
        }
    }

    /// Saves the events that cause the incident.
    pub(super) async fn trigger(self, db: &DatabaseConnection, is_quick: bool) -> Result<()> {
        let per_save = if is_quick { 1 } else { 100 };
        match self {
            Self::Unavailable => place_faulty(db, 1, per_save).await,
            Self::Bug => place_faulty(db, 100, per_save).await,
            Self::Crash | Self::Blocked => place_faulty(db, 1, 1).await,
            Self::Slow | Self::Unhandled => raise_faulty(db, 10, per_save, Duration::ZERO).await,
        }
    }

    /// Prolongs an incident that would otherwise end with its burst.
    pub(super) async fn sustain(self, db: &DatabaseConnection, seconds: u32) -> Result<()> {
        if self == Self::Unhandled {
            raise_faulty(db, seconds * 10, 5, Duration::from_millis(100)).await?;
        }
        Ok(())
    }
}

async fn slow_effect(_: Raised, _: Delivery, effects: Effects) -> Result<(), HandlerError> {
    let call = async |_| {
        sleep(Duration::from_millis(100)).await;
        Ok(true)
    };
    effects.idempotent("call", call).await?;
    Ok(())
}

/// Saves events of a new order each.
async fn place_faulty(db: &DatabaseConnection, saves: u32, per_save: u32) -> Result<()> {
    for _ in 0..saves {
        let mut orders: Vec<Order> = (0..per_save).map(|_| Order::place(FAULTY)).collect();
        save_all(&mut orders, db).await?;
    }
    Ok(())
}

/// Saves events of a single order.
async fn raise_faulty(db: &DatabaseConnection, saves: u32, per_save: u32, pause: Duration) -> Result<()> {
    let mut order = Order::place(FAULTY);
    for _ in 0..saves {
        for _ in 0..per_save {
            order.raise(1);
        }
        order.save(db).await?;
        sleep(pause).await;
    }
    Ok(())
}
