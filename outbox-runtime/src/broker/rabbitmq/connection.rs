//! Connection setup shared by the RabbitMQ publisher and source.

use std::{fmt, io, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use lapin::{
    Connection, ConnectionProperties, ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
};
use tokio::time::timeout;

/// Without a timeout, `lapin` would wait indefinitely for an unresponsive server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

type ConnectFn = dyn Fn() -> BoxFuture<'static, lapin::Result<Connection>> + Send + Sync;

/// Opens connections to RabbitMQ. Publishers and sources use it for the first connection and for every reconnect.
///
/// A connection attempt times out after 8 seconds.
///
/// ```
/// use outbox_runtime::{RabbitConnector, lapin::{Connection, ConnectionProperties}};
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

    /// Creates a connector that calls `connect` for each connection. Use this for `lapin` options such as client
    /// certificates, other authentication mechanisms or a connection name.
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
    match error.kind() {
        ErrorKind::ProtocolError(error) => {
            matches!(error.kind(), AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED))
        }
        _ => false,
    }
}

impl fmt::Debug for RabbitConnector {
    /// Omits the URI, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RabbitConnector")
    }
}
