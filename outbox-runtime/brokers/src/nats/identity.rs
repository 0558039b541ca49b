//! Identifies a JetStream account by the random name of an empty stream.
//!
//! A server's ID changes when it restarts, and a stream's creation time can change too (nats-server issue 8470). A
//! stream's name is part of the cluster's metadata, so it is available even while the node with that stream is down.

use std::{sync::Arc, time::Duration};

use async_nats::{
    Client,
    connection::State,
    jetstream::{Context, context::GetStreamByNameErrorKind, stream::Config},
};
use futures_util::future::BoxFuture;
use outbox_runtime::{BoxError, transport::PublishError};
use tokio::{sync::Mutex, time::timeout};
use uuid::Uuid;

/// The server refuses a second stream for a subject. A cluster can accept two simultaneous requests, so a relay always
/// reads the name back, and every relay selects the same one from the sorted list.
const SUBJECT: &str = "_OUTBOX.identity";
/// How long a relay that has just started waits for its client's first connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A connection's server ID and client ID, and the identity that it has found. Asking again would need the cluster's
/// metadata leader, which publishing does not.
pub(super) type Cache = Arc<Mutex<Option<((String, u64), String)>>>;

pub(super) async fn identify(client: Client, context: Context, cache: Cache) -> Result<Option<String>, PublishError> {
    if client.connection_state() == State::Pending {
        let _ = timeout(CONNECT_TIMEOUT, client.flush()).await;
    }
    if client.connection_state() != State::Connected {
        return Err(PublishError::unavailable("NATS client is not connected"));
    }
    let info = client.server_info();
    let connection = (info.server_id, info.client_id);
    let mut cached = cache.lock().await;
    if let Some((_, identity)) = cached.as_ref().filter(|(known, _)| *known == connection) {
        return Ok(Some(identity.clone()));
    }
    // The server does not reply to a forbidden request, so a missing permission cannot be told from an outage.
    let identity = find_or_create(&context).await.map_err(|error| {
        PublishError::unavailable(format!(
            "cannot check the identity of NATS: {error}; if JetStream is available, allow `$JS.API.STREAM.NAMES` and \
             `$JS.API.STREAM.CREATE.*`, or set the relay's `broker_name`"
        ))
    })?;
    *cached = Some((connection, identity.clone()));
    Ok(Some(identity))
}

fn find_or_create(context: &Context) -> BoxFuture<'_, Result<String, BoxError>> {
    Box::pin(async move {
        match context.stream_by_subject(SUBJECT).await {
            Err(error) if matches!(error.kind(), GetStreamByNameErrorKind::NotFound) => {}
            found => return Ok(found?),
        }
        let config = Config {
            name: format!("outbox-identity-{}", Uuid::now_v7().simple()),
            description: Some("Identifies this broker to outbox relays. Do not delete.".into()),
            subjects: vec![SUBJECT.into()],
            // An account can require a limit.
            max_bytes: 1_024,
            ..Config::default()
        };
        let created = context.create_stream(config).await.map(drop);
        match (context.stream_by_subject(SUBJECT).await, created) {
            (Err(_), Err(error)) => Err(error.into()),
            (found, _) => Ok(found?),
        }
    })
}
