//! `outbox relay`.

use std::{io, pin::pin, time::Duration};

use outbox_runtime::{
    Relay, RetryPolicy, Service, ServiceBuilder, ServiceError,
    admin::Sampler,
    relay::{QuarantinePolicy, RelayError},
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;

use super::{
    args::{QuarantinePolicyArg, RelayArgs},
    broker::{self, Connect},
    error::{CliError, error_chain},
    monitoring::{self, Endpoints},
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) async fn run(
    db: &DatabaseConnection,
    args: &RelayArgs,
    publishers: &[(String, BoxPublisher)],
) -> Result<(), CliError> {
    monitoring::log_to_stderr(args.log_level);
    let mut shutdown = pin!(shutdown_signal()?);
    // Bind first, so that a failure leaves no lanes claimed and the recorder sees every metric.
    let endpoints = Endpoints::bind(args.http_address).await?;
    let service = tokio::select! {
        service = Box::pin(start(db, args, publishers)) => service?,
        () = &mut shutdown => return Ok(()),
    };
    let health = service.status();
    // The endpoints keep responding while the service stops.
    tokio::select! {
        result = service.run_until(shutdown) => result?,
        result = endpoints.serve(health, Sampler::new(db.clone())) => result?,
    }
    Ok(())
}

async fn start(
    db: &DatabaseConnection,
    args: &RelayArgs,
    publishers: &[(String, BoxPublisher)],
) -> Result<Service, CliError> {
    let publisher = broker::publisher(db, &args.broker, publishers, Connect::InBackground).await;
    let publisher = publisher.map_err(|error| CliError::Usage(error_chain(&*error)))?;
    let mut relay = Relay::builder(db.clone(), publisher)
        .poll(MIN_POLL_INTERVAL.min(*args.poll_interval), *args.poll_interval)
        .lease(*args.lease)
        .publish_timeout(*args.publish_timeout)
        .shutdown_timeout(*args.shutdown_timeout)
        .fetch_size(args.fetch_size)
        .max_buffer_bytes(args.max_buffer_bytes)
        .max_in_flight(args.max_in_flight)
        .retries(RetryPolicy::default().max_attempts(args.max_attempts))
        .quarantine_policy(match args.quarantine_policy {
            QuarantinePolicyArg::Quarantine => QuarantinePolicy::Quarantine,
            QuarantinePolicyArg::RetryForever => QuarantinePolicy::RetryForever,
            QuarantinePolicyArg::Skip => QuarantinePolicy::Skip,
        });
    if let Some(id) = &args.relay_id {
        relay = relay.relay_id(id);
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
    #[cfg(feature = "cdc")]
    let relay = relay.cdc(args.cdc);
    ServiceBuilder::default().add_relay(relay).start().await.map_err(|error| match error {
        ServiceError::Relay(error @ RelayError::InvalidConfig(_)) => CliError::Usage(error.to_string()),
        error => CliError::from(error),
    })
}

/// Installs the signal handlers immediately, and returns a future that completes on the first signal.
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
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
