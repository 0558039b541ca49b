//! HTTP endpoints for metrics and health probes.

use std::{net::SocketAddr, time::Duration};

use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use outbox_runtime::{Health, admin::Sampler, consumer::ConsumerStatus, metrics, relay::RelayStatus};
use sea_orm::DatabaseConnection;
use tokio::{net::TcpListener, sync::watch};

/// Installs the global Prometheus recorder.
pub fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let prometheus = PrometheusBuilder::new().set_buckets(&metrics::LATENCY_BUCKETS)?.install_recorder()?;
    metrics::describe();
    Ok(prometheus)
}

#[derive(Clone)]
pub struct AppState {
    prometheus: PrometheusHandle,
    sampler: Sampler,
    relay: watch::Receiver<RelayStatus>,
    consumer: watch::Receiver<ConsumerStatus>,
}

impl AppState {
    pub fn new(
        prometheus: PrometheusHandle,
        db: &DatabaseConnection,
        relay: watch::Receiver<RelayStatus>,
        consumer: watch::Receiver<ConsumerStatus>,
    ) -> Self {
        Self { prometheus, sampler: Sampler::new(db.clone()), relay, consumer }
    }

    fn health(&self) -> [Health; 2] {
        [self.relay.borrow().health(), self.consumer.borrow().health()]
    }
}

#[expect(clippy::print_stdout, reason = "prints the metrics URL")]
pub async fn serve(address: SocketAddr, state: AppState) -> anyhow::Result<()> {
    let prometheus = state.prometheus.clone();
    tokio::spawn(async move {
        // Without upkeep, histogram samples accumulate in memory until the next scrape.
        let mut ticker = tokio::time::interval(Duration::from_secs(5));
        loop {
            ticker.tick().await;
            prometheus.run_upkeep();
        }
    });
    let app = Router::new().route("/metrics", get(scrape)).route("/live", get(live)).route("/ready", get(ready));
    let listener = TcpListener::bind(address).await?;
    println!("http://{}/metrics", listener.local_addr()?);
    Ok(axum::serve(listener, app.with_state(state)).await?)
}

/// Renders the metrics. Returns 503 if the database cannot be sampled, because stale values would hide the outage.
async fn scrape(State(state): State<AppState>) -> Result<String, (StatusCode, String)> {
    let sampled = state.sampler.sample().await;
    sampled.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(state.prometheus.render())
}

/// Handles the liveness probe. A failure means that the process should be restarted.
async fn live(State(state): State<AppState>) -> (StatusCode, Json<[Health; 2]>) {
    let health = state.health();
    (status_code(health.iter().all(|component| component.live)), Json(health))
}

/// Reports whether this worker can process events. Behind a load balancer, use `ServiceStatus::health` instead.
async fn ready(State(state): State<AppState>) -> (StatusCode, Json<[Health; 2]>) {
    let health = state.health();
    (status_code(health.iter().all(|component| component.ready)), Json(health))
}

fn status_code(healthy: bool) -> StatusCode {
    if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
