//! How to reach `RabbitMQ`.

use std::{fmt, io, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use lapin::{
    Connection, ConnectionProperties, ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
};
use tokio::time::timeout;

/// The client itself would wait for ever for a server that has gone silent.
const PATIENCE: Duration = Duration::from_secs(8);

type Connect = dyn Fn() -> BoxFuture<'static, lapin::Result<Connection>> + Send + Sync;

/// How to connect to `RabbitMQ`. It is asked again after each lost connection.
///
/// ```
/// use outbox_runtime::{RabbitBroker, lapin::{Connection, ConnectionProperties}};
///
/// let simple = RabbitBroker::at("amqps://shop:secret@rabbit.example/orders");
/// let own = RabbitBroker::connect_by(async || {
///     let properties = ConnectionProperties::default().with_connection_name("orders".into());
///     Connection::connect("amqp://127.0.0.1", properties).await
/// });
/// assert!(!format!("{simple:?} {own:?}").contains("secret"));
/// ```
#[derive(Clone)]
pub struct RabbitBroker(Arc<Connect>);

impl RabbitBroker {
    /// At this address: `amqp://user:password@host:port/vhost`, or `amqps://` for TLS.
    pub fn at(uri: impl Into<String>) -> Self {
        let uri: Arc<str> = uri.into().into();
        Self::connect_by(move || {
            let uri = Arc::clone(&uri);
            async move { Connection::connect(&uri, ConnectionProperties::default()).await }
        })
    }

    /// By this function, with whatever `lapin` offers: certificates, other ways to log in, a name for the connection.
    pub fn connect_by<C>(connect: impl Fn() -> C + Send + Sync + 'static) -> Self
    where
        C: Future<Output = lapin::Result<Connection>> + Send + 'static,
    {
        Self(Arc::new(move || Box::pin(connect())))
    }

    pub(crate) async fn connect(&self) -> lapin::Result<Connection> {
        answered((self.0)()).await
    }
}

/// What the server says in time.
pub(crate) async fn answered<T>(asked: impl Future<Output = lapin::Result<T>>) -> lapin::Result<T> {
    match timeout(PATIENCE, asked).await {
        Ok(answer) => answer,
        Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
    }
}

/// The broker will not do it as it was asked for, and closes the channel.
pub(crate) fn is_precondition(error: &lapin::Error) -> bool {
    match error.kind() {
        ErrorKind::ProtocolError(error) => {
            matches!(error.kind(), AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED))
        }
        _ => false,
    }
}

impl fmt::Debug for RabbitBroker {
    /// Without the address, which may hold a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RabbitBroker")
    }
}
