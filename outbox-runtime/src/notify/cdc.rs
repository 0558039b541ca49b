//! Follows PostgreSQL's logical replication stream, and turns inserts into the pending queue into notifications.
//!
//! Every relay with CDC runs a [`Reader`], but only one can create the outbox's temporary slot. That reader notifies
//! all relays, including its own, of each commit. It also sends heartbeats while it is up to date, which allow the
//! relays to poll less often. No guarantee depends on the slot, so every failure is handled by starting over.

use std::{convert::Infallible, path::PathBuf, sync::Arc, time::Duration};

use percent_encoding::percent_decode_str;
use pgwire_replication::{
    Lsn, PgWireError, ReplicationClient, ReplicationConfig, ReplicationEvent, SslMode, TlsConfig,
};
use sea_orm::{
    DatabaseConnection, SqlxPostgresConnector,
    sqlx::{
        ConnectOptions as _,
        postgres::{PgConnectOptions, PgSslMode},
    },
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    channel::{Channel, DEBOUNCE, Notification, TIMEOUT, dedicated_pool},
    status::{CdcStatus, ListenerState, Notifications},
};
use crate::{
    backoff::Backoff,
    db::{StoreError, with_timeout},
    event::BoxError,
    store::outbox::replication::{self, Queue, ServerState},
    telemetry::{chain, metrics, quiet},
};

/// `synchronous_standby_names` refers to replication clients by this name.
const APPLICATION_NAME: &str = "outbox cdc";
/// Less than half of [`STREAMING_TTL`](super::channel::STREAMING_TTL), so that one late heartbeat is harmless.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// A reader that is this far behind starts over at the end of the log.
const MAX_LAG: Duration = Duration::from_secs(30);
/// Creating a slot waits for all open write transactions on the server.
const CREATE_SLOT_TIMEOUT: Duration = Duration::from_mins(1);
/// The tag of an insert in the `pgoutput` format.
const INSERT_MESSAGE: u8 = b'I';

/// The reason why change data capture cannot run. See [`RelayBuilder::cdc`](crate::relay::RelayBuilder::cdc).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CdcError {
    /// The connection options cannot be used for logical replication.
    #[error("CDC requires {0}")]
    Unsupported(&'static str),
    /// The server does not support logical decoding with its current settings.
    #[error("wal_level is `{0}`; run `ALTER SYSTEM SET wal_level = logical` and restart the server")]
    WalLevel(String),
    /// The server could choose the reader as a synchronous standby.
    #[error(
        "synchronous_standby_names is `{0}`, so commits could wait for the CDC reader; list the standbys by name \
         instead of using `*`"
    )]
    SynchronousStandby(String),
    /// The role cannot open a replication connection.
    #[error(
        "role `{role}` cannot open a replication connection; run `ALTER ROLE \"{role}\" REPLICATION` and check \
         pg_hba.conf, or pass another role to `listen_on` or `--listen-url`"
    )]
    #[non_exhaustive]
    Privilege {
        /// The name of the role.
        role: String,
        /// The server's error.
        #[source]
        source: BoxError,
    },
    /// The pending queue has no publication, and the role cannot create it. Contains the required statement.
    #[error("outbox_pending has no publication; run `{0}` as the owner of the table and the database")]
    Publication(String),
    /// The replication connection failed or timed out. The reader reconnects.
    #[error("replication connection failed")]
    Connection(#[source] BoxError),
    /// A query failed. The reader reconnects.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl CdcError {
    fn connection(error: impl Into<BoxError>) -> Self {
        Self::Connection(error.into())
    }
}

pub(crate) struct Reader {
    /// The relay's pool, whose `search_path` selects the outbox.
    db: DatabaseConnection,
    /// Supplies the options of the reader's own connections.
    direct: DatabaseConnection,
    config: ReplicationConfig,
    relay_id: String,
}

impl Reader {
    /// Creates a reader after checking the server's settings and the role's privileges.
    pub(crate) async fn new(
        db: DatabaseConnection,
        direct: DatabaseConnection,
        relay_id: String,
    ) -> Result<Self, CdcError> {
        let config = replication_config(&Control::pool(&direct)?.get_postgres_connection_pool().connect_options())?;
        let reader = Self { db, direct, config, relay_id };
        match reader.check().await {
            // The server may be out of replication connections, which must not prevent publishing.
            Ok(()) | Err(CdcError::Connection(_)) => Ok(reader),
            Err(error) => Err(error),
        }
    }

    async fn check(&self) -> Result<(), CdcError> {
        let control = Control::open(&self.db, &self.direct).await?;
        let (_, publication) = control.prepare().await?;
        self.connect(&control.queue, publication).await.map(drop)
    }

    /// Runs the reader until `state` has no receivers. `database` labels its metric.
    pub(crate) fn spawn(self, state: watch::Sender<ListenerState>, database: Arc<str>) {
        state.send_modify(|state| state.cdc = CdcStatus::Polling("waiting for a reader".into()));
        tokio::spawn(async move {
            let mut announced = None;
            tokio::select! {
                () = state.closed() => {}
                () = quiet(self.run(&state, &mut announced, &database)) => {}
            }
            announce_end(announced).await;
        });
    }

    /// `announced` is set while other relays may rely on this reader's heartbeats.
    async fn run(&self, state: &watch::Sender<ListenerState>, announced: &mut Option<Control>, database: &Arc<str>) {
        let (mut backoff, mut last_reason) = (reconnect_backoff(), None);
        loop {
            // A working listener also proves that `direct` reaches the outbox's database without a pooler.
            let is_needed =
                |state: &ListenerState| state.status == Notifications::Working && state.cdc != CdcStatus::Streaming;
            let _ = state.subscribe().wait_for(is_needed).await;
            let Err(error) = self.try_stream(announced).await else {
                sleep(HEARTBEAT_INTERVAL).await;
                continue;
            };
            if announced.is_some() {
                (backoff, last_reason) = (reconnect_backoff(), None);
            }
            announce_end(announced.take()).await;
            metrics::count_in(database, metrics::CDC_FAILURES, 1);
            let reason = Arc::<str>::from(chain(&error));
            if last_reason.replace(Arc::clone(&reason)).as_ref() != Some(&reason) {
                tracing::warn!(relay = %self.relay_id, %reason, "CDC reader failed; reconnecting");
            }
            // Only the listener ends the streaming state, because another reader may have taken over.
            state.send_modify(|state| {
                if state.cdc != CdcStatus::Streaming {
                    state.cdc = CdcStatus::Polling(reason);
                }
            });
            sleep(backoff.next()).await;
        }
    }

    /// Streams until an error occurs. Returns `Ok` if another reader has the slot.
    async fn try_stream(&self, announced: &mut Option<Control>) -> Result<(), CdcError> {
        let control = Control::open(&self.db, &self.direct).await?;
        let (server, publication) = control.prepare().await?;
        if server.has_slot {
            return Ok(());
        }
        let mut session = self.connect(&control.queue, publication.clone()).await?;
        let slot = control.queue.slot();
        let start = async {
            let create = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput NOEXPORT_SNAPSHOT");
            session.0.simple_query(&create).await?;
            session.0.start().await?;
            session.0.wait_started().await
        };
        match timeout(CREATE_SLOT_TIMEOUT, start).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if has_code(&error, "42710") => return Ok(()),
            Ok(Err(error)) => return Err(CdcError::connection(error)),
            Err(_) => return Err(CdcError::connection("timed out creating the slot; a long transaction may be open")),
        }
        tracing::info!(relay = %self.relay_id, slot, "reading the write-ahead log");
        let Err(error) = stream(&mut session.0, announced.insert(control), &publication).await;
        Err(error)
    }

    async fn connect(&self, queue: &Queue, publication: String) -> Result<Session, CdcError> {
        let mut config = self.config.clone();
        // The client does not quote the name.
        (config.slot, config.publication) = (queue.slot(), format!("\"{}\"", publication.replace('"', "\"\"")).into());
        let mut session = Session(ReplicationClient::connect_gated(config).await.map_err(CdcError::connection)?);
        match timeout(TIMEOUT, session.0.identify_system()).await.map_err(CdcError::connection)? {
            Ok(_) => Ok(session),
            Err(error) if has_code(&error, "42501") || has_code(&error, "28000") => {
                Err(CdcError::Privilege { role: self.config.user.clone(), source: error.into() })
            }
            Err(error) => Err(CdcError::connection(error)),
        }
    }
}

/// Closes a replication connection on drop, even during a command. The server then drops the slot.
struct Session(ReplicationClient);

impl Drop for Session {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// An ordinary connection for queries and notifications.
struct Control {
    connection: DatabaseConnection,
    channel: Channel,
    queue: Queue,
}

impl Control {
    fn pool(direct: &DatabaseConnection) -> Result<DatabaseConnection, CdcError> {
        let pool = dedicated_pool(direct, APPLICATION_NAME).ok_or(CdcError::Unsupported("a PostgreSQL pool"))?;
        Ok(SqlxPostgresConnector::from_sqlx_postgres_pool(pool))
    }

    async fn open(db: &DatabaseConnection, direct: &DatabaseConnection) -> Result<Self, CdcError> {
        let connection = Self::pool(direct)?;
        let resolve = async { Ok((Channel::resolve(db).await?, Queue::resolve(db).await?)) };
        let (channel, queue) = with_timeout(TIMEOUT, resolve).await?;
        Ok(Self { connection, channel, queue })
    }

    async fn inspect(&self) -> Result<ServerState, CdcError> {
        let server = with_timeout(TIMEOUT, replication::inspect(&self.connection, &self.queue)).await?;
        if server.wal_level != "logical" {
            Err(CdcError::WalLevel(server.wal_level))
        } else if may_select_reader(&server.standby_names) {
            Err(CdcError::SynchronousStandby(server.standby_names))
        } else {
            Ok(server)
        }
    }

    /// Inspects the server and returns the name of the publication, which it creates if necessary.
    async fn prepare(&self) -> Result<(ServerState, String), CdcError> {
        let (mut server, mut created) = (self.inspect().await?, Ok(()));
        if server.publication.is_none() {
            // This also fails if another relay is faster.
            created = with_timeout(TIMEOUT, replication::create_publication(&self.connection, &self.queue)).await;
            server = self.inspect().await?;
        }
        if let Some(publication) = server.publication.clone() {
            return Ok((server, publication));
        }
        StoreError::unless_denied(created)?;
        Err(CdcError::Publication(self.queue.publication_sql()))
    }

    async fn send(&self, notification: Notification) -> Result<(), StoreError> {
        with_timeout(TIMEOUT, self.channel.send(&self.connection, notification)).await
    }
}

/// Tells the relays to poll, without waiting for the last heartbeat to expire.
async fn announce_end(control: Option<Control>) {
    if let Some(control) = control {
        let _ = control.send(Notification::StreamEnded).await;
    }
}

async fn stream(client: &mut ReplicationClient, control: &Control, publication: &str) -> Result<Infallible, CdcError> {
    let mut progress = Progress::default();
    let (mut notify_at, mut heartbeat_at) = (Instant::now(), Instant::now());
    // The slot does not contain earlier commits.
    let (mut must_notify, mut has_insert) = (true, false);
    loop {
        if must_notify && notify_at <= Instant::now() {
            control.send(Notification::Committed).await?;
            (must_notify, notify_at) = (false, Instant::now() + DEBOUNCE);
        }
        if heartbeat_at <= Instant::now() {
            let server = control.inspect().await?;
            // PostgreSQL 18 ignores a missing publication instead of ending the stream.
            if server.publication.as_deref() != Some(publication) {
                return Err(CdcError::connection("the publication was changed or dropped"));
            }
            if let Some(position) = progress.take_acknowledgement(server.oldest_xid) {
                client.update_applied_lsn(Lsn::from_u64(position));
            }
            match progress.lag(server.position, Instant::now()) {
                None => {
                    // This commit follows the sampled position in the log, so the stream will pass that position.
                    let xid = with_timeout(TIMEOUT, replication::next_xid(&control.connection)).await?;
                    progress.on_xid_assigned(xid);
                    control.send(Notification::Streaming).await?;
                }
                Some(lag) if lag > MAX_LAG => return Err(CdcError::connection("the stream is too far behind")),
                Some(_) => {}
            }
            heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        }
        let event = tokio::select! {
            event = client.recv() => event.map_err(CdcError::connection)?,
            () = sleep_until(if must_notify { notify_at.min(heartbeat_at) } else { heartbeat_at }) => continue,
        };
        match event.ok_or_else(|| CdcError::connection("the server ended the stream"))? {
            // Before PostgreSQL 15, the stream also contains empty transactions, including those that send NOTIFY.
            ReplicationEvent::XLogData { data, .. } => has_insert |= data.first() == Some(&INSERT_MESSAGE),
            ReplicationEvent::Commit { end_lsn, .. } => {
                must_notify |= std::mem::take(&mut has_insert);
                progress.on_received(end_lsn.as_u64());
            }
            ReplicationEvent::KeepAlive { wal_end, .. } => progress.on_received(wal_end.as_u64()),
            _ => {}
        }
    }
}

/// Compares the stream with samples of the server's position, to measure lag and to choose what to acknowledge.
///
/// If the server treats the reader as a synchronous standby, an acknowledgement releases the commits that are waiting
/// for a real standby. The setting can change at any time, so checking it is not enough. The reader therefore only
/// acknowledges a position once every transaction that started before it has finished.
#[derive(Debug, Default)]
struct Progress {
    received: u64,
    /// The last sampled position and the time of that sample.
    sample: Option<(u64, Instant)>,
    /// A received position, and a transaction ID that was assigned after it.
    unacknowledged: Option<(u64, i64)>,
}

impl Progress {
    fn on_received(&mut self, position: u64) {
        self.received = self.received.max(position);
    }

    /// Returns the age of the last sample if the stream has not reached it. Otherwise samples `position`.
    fn lag(&mut self, position: u64, now: Instant) -> Option<Duration> {
        if let Some((_, sampled_at)) = self.sample.filter(|(sampled, _)| self.received < *sampled) {
            return Some(now - sampled_at);
        }
        self.sample = Some((position, now));
        None
    }

    fn on_xid_assigned(&mut self, xid: i64) {
        self.unacknowledged.get_or_insert((self.received, xid));
    }

    /// Returns a position that is safe to acknowledge, given the ID of the oldest running transaction.
    fn take_acknowledgement(&mut self, oldest_xid: i64) -> Option<u64> {
        self.unacknowledged.take_if(|(_, xid)| *xid < oldest_xid).map(|(position, _)| position)
    }
}

/// Returns whether a value of `synchronous_standby_names` could match the reader.
fn may_select_reader(standby_names: &str) -> bool {
    standby_names.contains('*') || standby_names.to_lowercase().contains(APPLICATION_NAME)
}

/// The client only exposes the SQLSTATE as part of its message.
fn has_code(error: &PgWireError, sqlstate: &str) -> bool {
    matches!(error, PgWireError::Server(message) if message.contains(&format!("(SQLSTATE {sqlstate})")))
}

fn replication_config(options: &PgConnectOptions) -> Result<ReplicationConfig, CdcError> {
    // sqlx only exposes the password and certificates in a URL. It panics if the host or user needs escaping.
    let url = options.clone().host("localhost").username("user").to_url_lossy();
    let file = |name: &str| {
        let Some((_, value)) = url.query_pairs().find(|(key, _)| key == name) else { return Ok(None) };
        let path =
            value.strip_prefix("file: ").ok_or(CdcError::Unsupported("TLS certificates in files, not in memory"));
        path.map(|path| Some(PathBuf::from(path)))
    };
    let tls = TlsConfig {
        mode: match options.get_ssl_mode() {
            PgSslMode::Disable | PgSslMode::Allow => SslMode::Disable,
            PgSslMode::Prefer => SslMode::Prefer,
            PgSslMode::Require => SslMode::Require,
            PgSslMode::VerifyCa => SslMode::VerifyCa,
            PgSslMode::VerifyFull => SslMode::VerifyFull,
        },
        // Without an explicit name, the client refuses to verify an IP address.
        sni_hostname: Some(options.get_host().trim_matches(['[', ']']).to_owned()),
        ca_pem_path: file("sslrootcert")?,
        client_cert_pem_path: file("sslcert")?,
        client_key_pem_path: file("sslkey")?,
    };
    let socket = options.get_socket().map(|directory| directory.to_string_lossy());
    let host = socket.as_deref().unwrap_or(options.get_host().trim_matches(['[', ']']));
    let password = percent_decode_str(url.password().unwrap_or_default()).decode_utf8_lossy();
    let user = options.get_username();
    Ok(ReplicationConfig::new(host, user, password, options.get_database().unwrap_or(user), "", "")
        .with_port(options.get_port())
        .with_tls(tls)
        .with_application_name(APPLICATION_NAME)
        // The server drops the slot of a frozen reader after this time, whatever its default is.
        .with_options("-c wal_sender_timeout=30s")
        .with_status_interval(HEARTBEAT_INTERVAL / 3))
}

fn reconnect_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_acknowledged_only_after_earlier_transactions_finish() {
        let mut progress = Progress::default();
        progress.on_received(100);
        progress.on_xid_assigned(7);
        progress.on_received(200);
        progress.on_xid_assigned(9);
        assert_eq!(progress.take_acknowledgement(6), None);
        assert_eq!(progress.take_acknowledgement(8), Some(100));
        assert_eq!(progress.take_acknowledgement(20), None);
    }

    #[test]
    fn lag_grows_until_the_stream_reaches_the_sample() {
        let (mut progress, start) = (Progress::default(), Instant::now());
        assert_eq!(progress.lag(100, start), None);
        progress.on_received(99);
        assert_eq!(progress.lag(200, start + MAX_LAG), Some(MAX_LAG));
        progress.on_received(100);
        assert_eq!(progress.lag(300, start + MAX_LAG), None);
    }

    #[test]
    fn connect_options_are_converted() -> Result<(), BoxError> {
        let url = "postgres://a%2Fb:p%40ss%25@[::1]:6543/shop?sslmode=verify-full&sslrootcert=/etc/ca.pem";
        let options: PgConnectOptions = url.parse()?;
        let config = replication_config(&options)?;
        assert_eq!([config.host, config.user, config.password, config.database], ["::1", "a/b", "p@ss%", "shop"]);
        assert_eq!((config.tls.mode, config.tls.ca_pem_path), (SslMode::VerifyFull, Some("/etc/ca.pem".into())));
        let inline = options.ssl_root_cert_from_pem(b"-----BEGIN".to_vec());
        assert!(matches!(replication_config(&inline), Err(CdcError::Unsupported(_))));
        Ok(())
    }
}
