//! Connects to a single Redis server, to the primary that Sentinel names, or to a cluster.

use std::{fmt, io, sync::Arc, time::Duration};

use redis::{
    AsyncConnectionConfig, Client, Cmd, Pipeline, RedisError, RedisFuture, RedisResult, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    cluster::{ClusterClient, ClusterClientBuilder, ClusterConfig},
    cluster_async::ClusterConnection,
    sentinel::SentinelClient,
};
use tokio::sync::Mutex;

use crate::error::BrokerError;

/// Opens the connections of a Redis publisher or source. A [`Client`] for a single server converts into it.
///
/// Publishers and sources reconnect after every error, and thereby find the current primary.
#[derive(Clone)]
pub struct RedisConnector {
    deployment: Deployment,
}

#[derive(Clone)]
enum Deployment {
    Server(Arc<Client>),
    Sentinel(Arc<Mutex<SentinelClient>>),
    Cluster(Arc<ClusterClient>),
}

impl RedisConnector {
    /// Creates a connector that queries Sentinel for the primary. `client` must have the server type `Master`.
    pub fn sentinel(client: SentinelClient) -> Self {
        Self { deployment: Deployment::Sentinel(Arc::new(Mutex::new(client))) }
    }

    /// Creates a connector for Redis Cluster. Replaces the builder's retries and response timeouts.
    ///
    /// Publishing and consuming can pause while the streams' slot is being migrated.
    ///
    /// # Errors
    /// Returns [`BrokerError::Client`] if the builder's configuration is invalid.
    pub fn cluster(builder: ClusterClientBuilder) -> Result<Self, BrokerError> {
        // If the client repeated a read whose reply was lost, the entries in that reply would never be delivered.
        let client = builder.retries(0).overall_response_timeout(None).build()?;
        Ok(Self { deployment: Deployment::Cluster(Arc::new(client)) })
    }

    /// Returns whether the deployment can replace its primary.
    pub(super) fn has_failover(&self) -> bool {
        !matches!(self.deployment, Deployment::Server(_))
    }

    /// Connects within `timeout`. Each request on the connection is limited to `response_timeout`.
    pub(super) async fn connect(&self, timeout: Duration, response_timeout: Duration) -> RedisResult<Connection> {
        // Boxed to keep the futures of publishing and reading small.
        within(timeout, Box::pin(self.open(response_timeout))).await
    }

    async fn open(&self, response_timeout: Duration) -> RedisResult<Connection> {
        let client = match &self.deployment {
            Deployment::Server(client) => Client::clone(client),
            Deployment::Sentinel(sentinel) => sentinel.lock().await.async_get_client().await?,
            Deployment::Cluster(cluster) => {
                let config = ClusterConfig::new().set_response_timeout(response_timeout);
                let connection = cluster.get_async_connection_with_config(config).await?;
                return Ok(Connection::Cluster(connection, response_timeout));
            }
        };
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(Some(response_timeout));
        client.get_multiplexed_async_connection_with_config(&config).await.map(Connection::Server)
    }
}

impl From<Client> for RedisConnector {
    fn from(client: Client) -> Self {
        Self { deployment: Deployment::Server(Arc::new(client)) }
    }
}

/// Omits the client, whose URL may contain credentials.
impl fmt::Debug for RedisConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisConnector").finish_non_exhaustive()
    }
}

/// A connection that never repeats a command. Replace it after an error.
#[derive(Clone)]
pub(super) enum Connection {
    Server(MultiplexedConnection),
    /// The client's response timeout omits the time that a request waits for a reconnect, so this has its own.
    Cluster(ClusterConnection, Duration),
}

impl ConnectionLike for Connection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        match self {
            Self::Server(connection) => connection.req_packed_command(command),
            Self::Cluster(connection, timeout) => Box::pin(within(*timeout, connection.req_packed_command(command))),
        }
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        match self {
            Self::Server(connection) => connection.req_packed_commands(pipeline, offset, count),
            Self::Cluster(connection, timeout) => {
                Box::pin(within(*timeout, connection.req_packed_commands(pipeline, offset, count)))
            }
        }
    }

    fn get_db(&self) -> i64 {
        match self {
            Self::Server(connection) => connection.get_db(),
            Self::Cluster(connection, _) => connection.get_db(),
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

async fn within<T>(timeout: Duration, operation: RedisFuture<'_, T>) -> RedisResult<T> {
    tokio::time::timeout(timeout, operation).await.map_err(|elapsed| RedisError::from(io::Error::from(elapsed)))?
}
