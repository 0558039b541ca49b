//! Connection setup shared by the RabbitMQ publisher and source.

use std::{fmt, io, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use lapin::{
    Connection, ConnectionProperties, DefaultConnectionBuilder, ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
    tcp::{OwnedIdentity, OwnedTLSConfig},
};
use tokio::time::timeout;

use crate::{
    error::BrokerError,
    tls::{TlsConfig, require_scheme},
};

/// Without a timeout, `lapin` would wait indefinitely for an unresponsive server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

type ConnectFn = dyn Fn() -> BoxFuture<'static, lapin::Result<Connection>> + Send + Sync;

/// Opens connections to RabbitMQ. Publishers and sources use it for the first connection and for every reconnect.
///
/// A connection attempt times out after 8 seconds.
///
/// ```
/// use outbox_brokers::{RabbitConnector, lapin::{Connection, ConnectionProperties}};
///
/// let simple = RabbitConnector::new("amqps://shop:secret@rabbit.example/orders");
/// let custom = RabbitConnector::from_fn(async || {
///     let properties = ConnectionProperties::default().with_connection_name("orders".into());
///     Connection::connect("amqp://127.0.0.1", properties).await
/// });
/// assert!(!format!("{simple:?} {custom:?}").contains("secret"));
/// ```
#[derive(Clone)]
pub struct RabbitConnector(Arc<ConnectFn>);

impl RabbitConnector {
    /// Creates a connector for a URI of the form `amqp://user:password@host:port/vhost`. Use `amqps://` for TLS.
    pub fn new(uri: impl Into<String>) -> Self {
        let uri: Arc<str> = uri.into().into();
        Self::from_fn(move || {
            let uri = Arc::clone(&uri);
            async move { Connection::connect(&uri, ConnectionProperties::default()).await }
        })
    }

    /// Creates a connector for an `amqps://` URI that uses a private certificate authority or a client certificate.
    ///
    /// # Errors
    /// Returns [`BrokerError::TlsFile`] if a file is unreadable or not in PEM format, and [`BrokerError::Client`] if
    /// the URI does not use TLS.
    pub fn with_tls(uri: impl Into<String>, tls: &TlsConfig) -> Result<Self, BrokerError> {
        let uri = uri.into();
        require_scheme(&uri, "amqps")?;
        let identity = tls.read_identity()?.map(|(pem, key)| OwnedIdentity::PKCS8 { pem: pem.into(), key: key.into() });
        let config = OwnedTLSConfig { identity, cert_chain: tls.read_ca()? };
        Ok(Self::from_fn(move || {
            let uri = uri.clone();
            let config = config.clone();
            async move { DefaultConnectionBuilder::new()?.with_uri_str(uri).with_tls_config(config).connect().await }
        }))
    }

    /// Creates a connector that calls `connect` for each connection. Use this for `lapin` options such as other
    /// authentication mechanisms or a connection name.
    pub fn from_fn<C>(connect: impl Fn() -> C + Send + Sync + 'static) -> Self
    where
        C: Future<Output = lapin::Result<Connection>> + Send + 'static,
    {
        Self(Arc::new(move || Box::pin(connect())))
    }

    pub(super) async fn connect(&self) -> lapin::Result<Connection> {
        with_timeout((self.0)()).await
    }
}

/// Awaits `request`, returning an I/O error after [`REQUEST_TIMEOUT`].
pub(super) async fn with_timeout<T>(request: impl Future<Output = lapin::Result<T>>) -> lapin::Result<T> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
    }
}

/// Returns whether the error is `PRECONDITION_FAILED`, which also closes the channel.
pub(super) fn is_precondition_failed(error: &lapin::Error) -> bool {
    has_code(error, AMQPSoftError::PRECONDITIONFAILED)
}

pub(super) fn is_access_refused(error: &lapin::Error) -> bool {
    has_code(error, AMQPSoftError::ACCESSREFUSED)
}

fn has_code(error: &lapin::Error, code: AMQPSoftError) -> bool {
    matches!(error.kind(), ErrorKind::ProtocolError(error) if *error.kind() == AMQPErrorKind::Soft(code))
}

impl fmt::Debug for RabbitConnector {
    /// Omits the URI, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RabbitConnector")
    }
}
