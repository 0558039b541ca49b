//! Monitors a relay and a consumer: serves Prometheus metrics at `/metrics` and health probes at `/live` and `/ready`.
//!
//! ```text
//! cargo run -p operations                        # SQLite, ./operations.db; http://127.0.0.1:9464/metrics
//! cargo run -p operations -- --fault quarantine      # simulate a fault: `quarantine`, `relay` or `backlog`
//! cargo run -p operations -- --database-url postgres://postgres@127.0.0.1/shop
//! ```
//!
//! `dashboard.json` (Grafana) and `alerts.yml` (Prometheus) work with any application that uses this library. Each
//! alert has a runbook; see `book/src/runbooks.md`.
//!
//! `monitoring` implements the endpoints, `fault` simulates faults, and `parcel` and `notice` generate traffic.
//! The repository's `tests/suites/alerts.rs` checks that the faults trigger alerts.
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod fault;
mod monitoring;
mod notice;
mod parcel;

use std::{net::SocketAddr, time::Duration};

use clap::Parser;
use outbox_runtime::{prelude::*, retention::Retention, transport::StartFrom};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use tracing_subscriber::filter::LevelFilter;

use crate::fault::{Broker, Fault};

/// Generate events continuously and serve metrics and health probes.
#[derive(Debug, Parser)]
struct Args {
    /// URL of a SQLite or PostgreSQL database
    #[arg(long, value_name = "URL", default_value = "sqlite://operations.db?mode=rwc")]
    database_url: String,
    /// Listen address for `/metrics`, `/live` and `/ready`
    #[arg(long, default_value = "127.0.0.1:9464")]
    address: SocketAddr,
    /// Fault to simulate
    #[arg(long, value_enum)]
    fault: Option<Fault>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Args { database_url, address, fault } = Args::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    // Install the recorder first, because metrics recorded before that are lost.
    let metrics = monitoring::install_recorder()?;
    let db = parcel::open(&database_url).await?;

    let (sender, source) = mpsc::channel(64);
    let day = Duration::from_hours(24);
    let notices = Consumer::builder(db.clone(), "notices").inbox_retention(day).on(notice::write);
    let notices = notices.start_from(StartFrom::Beginning).start(source).await?;
    // The consumer stops with the last sender, which must therefore outlive the relay.
    let broker = Broker { consumer: sender.clone(), fault };
    let relay = Relay::builder(db.clone(), broker).retention(Retention::For(day)).start().await?;
    let state = monitoring::AppState::new(metrics, &db, relay.status(), notices.status());
    let relay = if fault == Some(Fault::Relay) {
        relay.stop().await?;
        None
    } else {
        Some(relay)
    };

    let mut sigterm = signal(SignalKind::terminate())?;
    tokio::select! {
        result = notices.run_until(std::future::pending::<()>()) => result?,
        result = monitoring::serve(address, state) => result?,
        () = parcel::send(&db, fault) => {}
        _ = sigterm.recv() => {}
        result = tokio::signal::ctrl_c() => result?,
    }
    // A graceful stop releases the lanes immediately, without waiting for their leases to expire.
    if let Some(relay) = relay {
        relay.stop().await?;
    }
    Ok(())
}
