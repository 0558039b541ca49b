//! `outbox relay`.

use std::{io, net::SocketAddr, time::Duration};

use clap::{Args, builder::NonEmptyStringValueParser};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, try_join_all},
};
use outbox_runtime::{
    Relay, RetryPolicy, Service, ServiceBuilder, ServiceError,
    admin::{Sampler, unstable::parse_duration},
    relay::RelayError,
    retention::Retention,
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;
use tokio::sync::watch;

use super::{
    broker::{self, BrokerArgs, Connect},
    databases::{DEFAULT_CONNECTIONS, Shard},
    error::{CliError, error_chain},
    monitoring::{self, Endpoints, ShardState, ShardStates},
    options::LogFormat,
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(derive_more::Debug, Args)]
pub(super) struct RelayArgs {
    #[command(flatten)]
    pub(super) broker: BrokerArgs,
    /// Address on which to serve /metrics, /live and /ready, without authentication
    #[arg(long, value_name = "IP:PORT", env = "OUTBOX_HTTP_ADDRESS", default_value = "127.0.0.1:9464")]
    pub(super) http_address: SocketAddr,
    /// Log level: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", env = "OUTBOX_LOG_LEVEL", default_value = "info")]
    pub(super) log_level: tracing::Level,
    /// How long to keep published events: a duration such as 30d, or `forever`; by default, this relay deletes nothing
    #[arg(long, env = "OUTBOX_RETENTION", value_parser = parse_retention)]
    pub(super) retention: Option<Retention>,
    /// ID that is unique among running relays; defaults to a new UUID
    #[arg(long, value_name = "ID", env = "OUTBOX_RELAY_ID")]
    pub(super) relay_id: Option<String>,
    /// Name of the outbox; all of its relays must have the same one
    #[arg(long, value_name = "NAME", env = "OUTBOX_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) outbox_name: Option<String>,
    /// Name to compare instead of the broker's identity; must differ between servers
    #[arg(long, value_name = "NAME", env = "OUTBOX_BROKER_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) broker_name: Option<String>,
    /// Wake up on PostgreSQL notifications, in addition to polling
    #[cfg(feature = "postgres")]
    #[arg(long, env = "OUTBOX_LISTEN")]
    pub(super) listen: bool,
    /// Database URL for notifications, to bypass a pooler; implies --listen
    #[cfg(feature = "postgres")]
    #[arg(long, value_name = "URL", env = "OUTBOX_LISTEN_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) listen_url: Option<String>,
    /// Pool size for each database; above 3, the relay also opens connections of its own
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_CONNECTIONS", default_value_t = DEFAULT_CONNECTIONS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) max_connections: u32,
    /// Maximum interval between polls of an empty outbox
    #[arg(long, value_name = "DURATION", env = "OUTBOX_POLL_INTERVAL", default_value = "1500ms")]
    #[arg(value_parser = parse_duration)]
    pub(super) poll_interval: Duration,
    /// Time after which other relays take over from a crashed relay
    #[arg(long, value_name = "DURATION", env = "OUTBOX_LEASE", default_value = "15s")]
    #[arg(value_parser = parse_duration)]
    pub(super) lease: Duration,
    /// Maximum time to wait for an acknowledgement; must be shorter than four fifths of the lease
    #[arg(long, value_name = "DURATION", env = "OUTBOX_PUBLISH_TIMEOUT", default_value = "10s")]
    #[arg(value_parser = parse_duration)]
    pub(super) publish_timeout: Duration,
    /// Maximum time to finish publishes and release lanes after a signal
    #[arg(long, value_name = "DURATION", env = "OUTBOX_SHUTDOWN_TIMEOUT", default_value = "20s")]
    #[arg(value_parser = parse_duration)]
    pub(super) shutdown_timeout: Duration,
    /// Target number of events per read
    #[arg(long, value_name = "EVENTS", env = "OUTBOX_FETCH_SIZE", default_value_t = 2_000)]
    pub(super) fetch_size: usize,
    /// Approximate memory limit for buffered events
    #[arg(long, value_name = "BYTES", env = "OUTBOX_MAX_BUFFER_BYTES", default_value_t = 64 << 20)]
    pub(super) max_buffer_bytes: usize,
    /// Maximum number of concurrent publishes
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_IN_FLIGHT", default_value_t = 256)]
    pub(super) max_in_flight: usize,
    /// Maximum number of attempts for an event that the broker rejects; outages do not count
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_ATTEMPTS", default_value_t = 8)]
    pub(super) max_attempts: u32,
}

/// Rejects `none` and `0`, which could mean either "delete nothing" or "keep nothing".
fn parse_retention(text: &str) -> Result<Retention, &'static str> {
    match (text, parse_duration(text)) {
        ("forever", _) => Ok(Retention::Forever),
        (_, Ok(duration)) if !duration.is_zero() => Ok(Retention::For(duration)),
        _ => Err("expected a positive duration such as 30d, or `forever`"),
    }
}

/// Runs a relay for each database. Fails at startup only if none of them can start.
pub(super) async fn run(
    shards: &[Shard],
    args: &RelayArgs,
    publishers: &[(String, BoxPublisher)],
    log_format: LogFormat,
) -> Result<(), CliError> {
    #[cfg(feature = "postgres")]
    if shards.len() > 1 && args.listen_url.is_some() {
        return Err(CliError::Usage("--listen-url applies to one database; use --listen with several".into()));
    }
    monitoring::log_to_stderr(args.log_level, log_format);
    let shutdown = shutdown_signal()?.boxed().shared();
    // Bind first, so that a failure leaves no lanes claimed and the recorder sees every metric.
    let endpoints = Endpoints::bind(args.http_address).await?;
    let publishers = tokio::select! {
        publishers = Box::pin(create_publishers(shards, args, publishers)) => publishers?,
        () = shutdown.clone() => return Ok(()),
    };
    let states: Vec<_> = shards.iter().map(|shard| (shard.name.clone(), ShardState::Starting)).collect();
    let samplers: Vec<_> = shards.iter().map(|shard| Sampler::new(shard.db.clone())).collect();
    let (states, mut observed) = watch::channel(states);
    let mut relays = Vec::new();
    for (index, (shard, publisher)) in shards.iter().zip(publishers).enumerate() {
        relays.push(Box::pin(supervise(shard, index, args, publisher, &states, shutdown.clone())));
    }
    let serving = async move {
        let _ =
            observed.wait_for(|states| states.iter().any(|(_, state)| matches!(state, ShardState::Running(_)))).await;
        endpoints.serve(observed, samplers).await
    };
    // The endpoints keep responding while the relays stop.
    tokio::select! {
        result = try_join_all(relays) => drop(result?),
        result = serving => result?,
    }
    Ok(())
}

/// Returns the publisher of each database. They share one broker client.
async fn create_publishers(
    shards: &[Shard],
    args: &RelayArgs,
    registered: &[(String, BoxPublisher)],
) -> Result<Vec<BoxPublisher>, CliError> {
    let mut publishers: Vec<BoxPublisher> = Vec::new();
    for shard in shards {
        let publisher = match publishers.first().cloned() {
            Some(publisher) => Ok(publisher),
            None => broker::publisher(&shard.db, &args.broker, registered, Connect::InBackground).await,
        };
        publishers.push(publisher.map_err(|error| CliError::Usage(error_chain(&*error)))?);
    }
    Ok(publishers)
}

/// Runs the relay of one database until `shutdown`. Retries a failed start, unless all databases have failed.
async fn supervise(
    shard: &Shard,
    index: usize,
    args: &RelayArgs,
    publisher: BoxPublisher,
    states: &watch::Sender<ShardStates>,
    shutdown: Shared<BoxFuture<'static, ()>>,
) -> Result<(), CliError> {
    let report = |new: ShardState| {
        states.send_modify(|states| {
            if let Some((_, state)) = states.get_mut(index) {
                *state = new;
            }
        });
    };
    loop {
        let started = tokio::select! {
            started = Box::pin(start(&shard.db, args, publisher.clone())) => started,
            () = shutdown.clone() => return Ok(()),
        };
        let error = match started {
            Ok(service) => {
                report(ShardState::Running(service.status()));
                return Ok(service.run_until(shutdown).await?);
            }
            Err(error) => error,
        };
        let reason = error.message();
        report(ShardState::Failed(reason.clone()));
        if states.borrow().iter().all(|(_, state)| matches!(state, ShardState::Failed(_))) {
            return Err(error);
        }
        tracing::error!(database = %shard.name, error = %reason, "failed to start the relay of a database; retrying");
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY) => {}
            () = shutdown.clone() => return Ok(()),
        }
    }
}

async fn start(db: &DatabaseConnection, args: &RelayArgs, publisher: BoxPublisher) -> Result<Service, CliError> {
    let mut relay = Relay::builder(db.clone(), publisher)
        .poll_interval(MIN_POLL_INTERVAL.min(args.poll_interval), args.poll_interval)
        .lease(args.lease)
        .publish_timeout(args.publish_timeout)
        .shutdown_timeout(args.shutdown_timeout)
        .fetch_size(args.fetch_size)
        .max_buffer_bytes(args.max_buffer_bytes)
        .max_in_flight(args.max_in_flight)
        .retries(RetryPolicy::default().max_attempts(args.max_attempts));
    if let Some(id) = &args.relay_id {
        relay = relay.relay_id(id);
    }
    if let Some(name) = &args.outbox_name {
        relay = relay.outbox_name(name);
    }
    if let Some(name) = &args.broker_name {
        relay = relay.broker_name(name);
    }
    if let Some(retention) = args.retention {
        relay = relay.retention(retention);
    }
    #[cfg(feature = "postgres")]
    let relay = match &args.listen_url {
        Some(url) => {
            let mut options = sea_orm::ConnectOptions::new(url);
            options.connect_lazy(true).sqlx_logging(false);
            // The driver's error would quote the password.
            let invalid = |_| CliError::Usage("--listen-url is not a valid database URL".into());
            relay.listen_on(sea_orm::Database::connect(options).await.map_err(invalid)?)
        }
        None => relay.listen(args.listen),
    };
    ServiceBuilder::default().add_relay(relay).start().await.map_err(|error| match error {
        ServiceError::Relay(error @ RelayError::InvalidConfig(_)) => CliError::Usage(error.to_string()),
        error => CliError::from(error),
    })
}

/// Installs the signal handlers immediately, and returns a future that completes on the first signal.
pub(super) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let (mut interrupt, mut terminate) = {
        use tokio::signal::unix::{SignalKind, signal};
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    #[cfg(windows)]
    let (mut interrupt, mut terminate) = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_shutdown()?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("signal received; shutting down");
    })
}
