//! The logs, metrics and health probes of `outbox relay`.

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use outbox_runtime::{Health, ServiceStatus, admin::Sampler, metrics};
use tokio::net::TcpListener;
use tracing::Level;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _};

use super::error::{CliError, error_chain};

/// Without upkeep, histogram samples accumulate in memory until the next scrape.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Installs a global subscriber, unless the application that embeds the command has its own.
pub(super) fn log_to_stderr(level: Level) {
    // Client libraries can log credentials and payloads at the verbose levels. NATS reports connection errors at INFO.
    let filter = Targets::new()
        .with_default(level.min(Level::WARN))
        .with_target("async_nats", level.min(Level::INFO))
        .with_targets(["outbox_brokers", "outbox_cli", "outbox_dashboard", "outbox_runtime"].map(|name| (name, level)));
    let output = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(output).with(filter));
}

/// The HTTP server for `/metrics`, `/live` and `/ready`.
pub(super) struct Endpoints {
    listener: TcpListener,
    /// `None` if the application that embeds the command has its own recorder.
    prometheus: Option<PrometheusHandle>,
}

impl Endpoints {
    /// Binds to `address` and installs the global metrics recorder.
    pub(super) async fn bind(address: SocketAddr) -> Result<Self, CliError> {
        let listener = TcpListener::bind(address)
            .await
            .map_err(|error| format!("failed to listen on {address}: {error}; pass another --http-address"))?;
        let prometheus = PrometheusBuilder::new().set_buckets(&metrics::LATENCY_BUCKETS)?.install_recorder().ok();
        if prometheus.is_none() {
            tracing::warn!("another metrics recorder is installed; not serving /metrics");
        }
        metrics::describe();
        Ok(Self { listener, prometheus })
    }

    /// Accepts connections until the future is dropped.
    pub(super) async fn serve(self, health: ServiceStatus, sampler: Sampler) -> io::Result<()> {
        let address = self.listener.local_addr()?;
        tracing::info!(%address, "serving HTTP endpoints");
        let probes: Router = Router::new().route("/live", get(live)).route("/ready", get(ready)).with_state(health);
        let Some(prometheus) = self.prometheus else { return axum::serve(self.listener, probes).await };
        let app = probes.route("/metrics", get(scrape).with_state((prometheus.clone(), sampler)));
        let mut server = pin!(axum::serve(self.listener, app).into_future());
        loop {
            tokio::select! {
                result = &mut server => return result,
                () = tokio::time::sleep(UPKEEP_INTERVAL) => prometheus.run_upkeep(),
            }
        }
    }
}

/// Renders the metrics. Returns 503 if the database cannot be sampled, because stale values would hide the outage.
async fn scrape(State((prometheus, sampler)): State<(PrometheusHandle, Sampler)>) -> (StatusCode, String) {
    match sampler.sample().await {
        Ok(()) => (StatusCode::OK, prometheus.render()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error_chain(&error)),
    }
}

async fn live(State(check): State<ServiceStatus>) -> (StatusCode, Json<Health>) {
    let health = check.health();
    (status_code(health.live), Json(health))
}

async fn ready(State(check): State<ServiceStatus>) -> (StatusCode, Json<Health>) {
    let health = check.health();
    (status_code(health.ready), Json(health))
}

fn status_code(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
