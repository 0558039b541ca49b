//! The logs, metrics and health probes of `outbox relay`.

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use futures_util::future::join_all;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use outbox_runtime::{ServiceStatus, admin::Sampler, metrics};
use serde::Serialize;
use tokio::{net::TcpListener, sync::watch, time::timeout};
use tracing::Level;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _};

use super::{
    error::{CliError, error_chain},
    options::LogFormat,
};

/// Without upkeep, histogram samples accumulate in memory until the next scrape.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Below the default scrape timeout of Prometheus, so that an unresponsive database does not hide the others.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of each database and the state of its relay.
pub(super) type ShardStates = Vec<(String, ShardState)>;

#[derive(Debug)]
pub(super) enum ShardState {
    Starting,
    /// The last attempt to start failed for this reason.
    Failed(String),
    Running(ServiceStatus),
}

/// Installs a global subscriber, unless the application that embeds the command has its own.
pub(super) fn log_to_stderr(level: Level, format: LogFormat) {
    // Client libraries can log credentials and payloads at the verbose levels. NATS reports connection errors at INFO.
    let filter = Targets::new()
        .with_default(level.min(Level::WARN))
        .with_target("async_nats", level.min(Level::INFO))
        .with_targets(["outbox_brokers", "outbox_cli", "outbox_dashboard", "outbox_runtime"].map(|name| (name, level)));
    // Any other crate in the build can enable the `ansi` feature, which writes colour codes even to a file.
    let output = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
    let registry = tracing_subscriber::registry();
    let _ = match format {
        LogFormat::Text => tracing::subscriber::set_global_default(registry.with(output).with(filter)),
        LogFormat::Json => tracing::subscriber::set_global_default(registry.with(output.json()).with(filter)),
    };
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
    pub(super) async fn serve(self, health: watch::Receiver<ShardStates>, samplers: Vec<Sampler>) -> io::Result<()> {
        let address = self.listener.local_addr()?;
        tracing::info!(%address, "serving HTTP endpoints");
        let probes: Router = Router::new().route("/live", get(live)).route("/ready", get(ready)).with_state(health);
        let Some(prometheus) = self.prometheus else { return axum::serve(self.listener, probes).await };
        let app = probes.route("/metrics", get(scrape).with_state((prometheus.clone(), samplers)));
        let mut server = pin!(axum::serve(self.listener, app).into_future());
        loop {
            tokio::select! {
                result = &mut server => return result,
                () = tokio::time::sleep(UPKEEP_INTERVAL) => prometheus.run_upkeep(),
            }
        }
    }
}

/// Renders the metrics. Returns 503 if no database can be sampled, because stale values would hide the outage.
async fn scrape(State((prometheus, samplers)): State<(PrometheusHandle, Vec<Sampler>)>) -> (StatusCode, String) {
    let limit = if samplers.len() > 1 { SAMPLE_TIMEOUT } else { Duration::MAX };
    let mut running = Vec::new();
    for sampler in &samplers {
        running.push(timeout(limit, sampler.sample()));
    }
    let mut errors = Vec::new();
    for result in join_all(running).await {
        match result {
            Ok(Ok(())) => return (StatusCode::OK, prometheus.render()),
            Ok(Err(error)) => errors.push(error_chain(&error)),
            Err(_) => errors.push(format!("no response within {limit:?}")),
        }
    }
    (StatusCode::SERVICE_UNAVAILABLE, errors.join("\n"))
}

/// Has the fields of [`Health`](outbox_runtime::Health), for all databases together.
#[derive(Serialize)]
struct CombinedHealth {
    live: bool,
    ready: bool,
    reason: Option<String>,
}

impl CombinedHealth {
    fn of(states: &[(String, ShardState)]) -> Self {
        let mut live = true;
        let mut reasons = Vec::new();
        for (name, state) in states {
            let reason = match state {
                ShardState::Starting => Some("the relay is starting".to_owned()),
                ShardState::Failed(reason) => Some(reason.clone()),
                ShardState::Running(service) => {
                    let health = service.health();
                    live &= health.live;
                    health.reason
                }
            };
            reasons.extend(reason.map(|reason| if states.len() > 1 { format!("{name}: {reason}") } else { reason }));
        }
        let ready = reasons.is_empty();
        Self { live, ready, reason: (!ready).then(|| reasons.join("; ")) }
    }
}

async fn live(State(states): State<watch::Receiver<ShardStates>>) -> (StatusCode, Json<CombinedHealth>) {
    let probe = CombinedHealth::of(&states.borrow());
    (status_code(probe.live), Json(probe))
}

async fn ready(State(states): State<watch::Receiver<ShardStates>>) -> (StatusCode, Json<CombinedHealth>) {
    let probe = CombinedHealth::of(&states.borrow());
    (status_code(probe.ready), Json(probe))
}

fn status_code(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
