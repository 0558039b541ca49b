//! `/metrics`, `/live` and `/ready`.

use std::{net::SocketAddr, time::Duration};

use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use outbox_runtime::{BoxError, ConsumerStatus, Health, RelayStatus, admin::Sampler, metrics};
use sea_orm::DatabaseConnection;
use tokio::{net::TcpListener, sync::watch};

/// Takes all metrics of this program from now on.
pub fn record() -> Result<PrometheusHandle, BuildError> {
    let recorded = PrometheusBuilder::new().set_buckets(&metrics::LATENCY_BUCKETS)?.install_recorder()?;
    metrics::describe();
    Ok(recorded)
}

#[derive(Clone)]
pub struct Watched {
    recorded: PrometheusHandle,
    sampler: Sampler,
    relay: watch::Receiver<RelayStatus>,
    consumer: watch::Receiver<ConsumerStatus>,
}

impl Watched {
    pub fn new(
        recorded: PrometheusHandle,
        db: &DatabaseConnection,
        relay: watch::Receiver<RelayStatus>,
        consumer: watch::Receiver<ConsumerStatus>,
    ) -> Self {
        Self { recorded, sampler: Sampler::new(db.clone()), relay, consumer }
    }

    fn health(&self) -> [Health; 2] {
        [self.relay.borrow().health(), self.consumer.borrow().health()]
    }
}

#[expect(clippy::print_stdout, reason = "says where to look")]
pub async fn serve(address: SocketAddr, watched: Watched) -> Result<(), BoxError> {
    let recorded = watched.recorded.clone();
    tokio::spawn(async move {
        // Scrapes do it too. If none comes, histograms would grow.
        let mut pace = tokio::time::interval(Duration::from_secs(5));
        loop {
            pace.tick().await;
            recorded.run_upkeep();
        }
    });
    let app = Router::new().route("/metrics", get(scrape)).route("/live", get(live)).route("/ready", get(ready));
    let listener = TcpListener::bind(address).await?;
    println!("http://{}/metrics", listener.local_addr()?);
    Ok(axum::serve(listener, app.with_state(watched)).await?)
}

/// If the tables cannot be read there is no answer, and an alert: the numbers from before would say that all is well.
async fn scrape(State(watched): State<Watched>) -> Result<String, (StatusCode, String)> {
    let sampled = watched.sampler.sample().await;
    sampled.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(watched.recorded.render())
}

/// No: end this program and start another.
async fn live(State(watched): State<Watched>) -> (StatusCode, Json<[Health; 2]>) {
    let health = watched.health();
    (code(health.iter().all(|part| part.live)), Json(health))
}

/// No: it waits for the database or the broker, and a restart would not help.
async fn ready(State(watched): State<Watched>) -> (StatusCode, Json<[Health; 2]>) {
    let health = watched.health();
    (code(health.iter().all(|part| part.ready)), Json(health))
}

fn code(yes: bool) -> StatusCode {
    if yes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
