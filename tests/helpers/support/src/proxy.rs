//! A PostgreSQL proxy that records statements and injects connection faults.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// Records the SQL of simple queries and executed prepared statements, in order.
///
/// Removes the qualifier `public.` and the library's trailing comment before recording a statement or matching a
/// pattern, so that the text does not depend on whether a relay or a consumer is running.
#[derive(Clone, Debug)]
pub struct Wiretap {
    pub address: SocketAddr,
    statements: Arc<Mutex<Vec<String>>>,
    /// The statements that were prepared outside a transaction.
    unpinned: Arc<Mutex<BTreeSet<String>>>,
    /// The total number of statements recorded.
    recorded: watch::Sender<usize>,
    /// Incremented to stall all open connections.
    frozen: watch::Sender<usize>,
    /// A statement that contains this pattern stalls its connection before reaching the server.
    blocked: Arc<Mutex<Option<String>>>,
    /// Replies to statements that contain this pattern are withheld.
    withhold: watch::Sender<Option<String>>,
    /// The total number of replies withheld.
    withheld: watch::Sender<usize>,
    /// Makes the next withheld reply close its connection instead of being delivered.
    loses_reply: Arc<AtomicBool>,
}

impl Wiretap {
    /// Listens on a free port and forwards to `server` (`host:port`).
    pub fn start(server: String) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let tap = Self {
                address: listener.local_addr().unwrap(),
                statements: Arc::default(),
                unpinned: Arc::default(),
                recorded: watch::Sender::new(0),
                frozen: watch::Sender::new(0),
                blocked: Arc::default(),
                withhold: watch::Sender::new(None),
                withheld: watch::Sender::new(0),
                loses_reply: Arc::default(),
            };
            let loses_reply = Arc::clone(&tap.loses_reply);
            let statements = Arc::clone(&tap.statements);
            let unpinned = Arc::clone(&tap.unpinned);
            let recorded = tap.recorded.clone();
            let frozen = tap.frozen.clone();
            let blocked = Arc::clone(&tap.blocked);
            let withhold = tap.withhold.clone();
            let withheld = tap.withheld.clone();
            tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    let upstream = TcpStream::connect(&server).await.unwrap();
                    let (mut from_client, mut to_client) = client.into_split();
                    let (mut from_server, mut to_server) = upstream.into_split();
                    let mut freeze_replies = frozen.subscribe();
                    let mut freeze_requests = frozen.subscribe();
                    let matched = Arc::new(AtomicBool::new(false));
                    let has_match = Arc::clone(&matched);
                    let mut withhold = withhold.subscribe();
                    let withheld = withheld.clone();
                    let withhold_pattern = withhold.clone();
                    let loses_reply = Arc::clone(&loses_reply);
                    let forward_replies = async move {
                        let mut chunk = vec![0; 65_536];
                        loop {
                            let read = from_server.read(&mut chunk).await.unwrap_or(0);
                            if has_match.load(Ordering::SeqCst) && withhold.borrow().is_some() {
                                withheld.send_modify(|withheld| *withheld += 1);
                                drop(withhold.wait_for(Option::is_none).await);
                                has_match.store(false, Ordering::SeqCst);
                                if loses_reply.swap(false, Ordering::SeqCst) {
                                    break;
                                }
                            }
                            if read == 0 || to_client.write_all(&chunk[..read]).await.is_err() {
                                break;
                            }
                        }
                    };
                    tokio::spawn(async move {
                        tokio::select! {
                            () = forward_replies => {}
                            // Stall without closing the connection.
                            Ok(()) = freeze_replies.changed() => std::future::pending().await,
                        }
                    });
                    let statements = Arc::clone(&statements);
                    let recorded = recorded.clone();
                    let blocked = Arc::clone(&blocked);
                    let mut parser = FrontendParser { unpinned: Arc::clone(&unpinned), ..FrontendParser::default() };
                    tokio::spawn(async move {
                        let mut chunk = vec![0; 65_536];
                        loop {
                            let read = tokio::select! {
                                read = from_client.read(&mut chunk) => read.unwrap_or(0),
                                Ok(()) = freeze_requests.changed() => std::future::pending().await,
                            };
                            // Record before forwarding, because the reply may reach the test before this task resumes.
                            let parsed = parser.parse(&chunk[..read]);
                            let any_contains = |pattern: &Option<String>| {
                                pattern.as_ref().is_some_and(|pattern| parsed.iter().any(|sql| sql.contains(pattern)))
                            };
                            let is_blocked = any_contains(&blocked.lock().unwrap());
                            if any_contains(&withhold_pattern.borrow()) {
                                matched.store(true, Ordering::SeqCst);
                            }
                            let count = parsed.len();
                            statements.lock().unwrap().extend(parsed);
                            recorded.send_modify(|recorded| *recorded += count);
                            if is_blocked {
                                std::future::pending::<()>().await;
                            }
                            if read == 0 || to_server.write_all(&chunk[..read]).await.is_err() {
                                break;
                            }
                        }
                    });
                }
            });
            tap
        })
    }

    /// Starts a proxy for `db`, and returns it with a pool of one established connection.
    pub async fn on(db: &crate::TestDb) -> (Self, sea_orm::DatabaseConnection) {
        let tap = Self::start(db.address().to_owned()).await;
        let mut options = sea_orm::ConnectOptions::new(db.url_at(tap.address));
        options.max_connections(1).min_connections(1).sqlx_logging(false).test_before_acquire(false);
        let pool = sea_orm::Database::connect(options).await.unwrap();
        pool.ping().await.unwrap();
        tap.take();
        (tap, pool)
    }

    /// Opens a pool of the given size through the proxy.
    pub fn pool<'a>(&'a self, db: &'a crate::TestDb, connections: u32) -> BoxFuture<'a, sea_orm::DatabaseConnection> {
        Box::pin(async move {
            let mut options = sea_orm::ConnectOptions::new(db.url_at(self.address));
            options.max_connections(connections).sqlx_logging(false).test_before_acquire(false);
            sea_orm::Database::connect(options).await.unwrap()
        })
    }

    /// Stalls every connection that sends a statement containing `pattern`, without forwarding the statement. `None`
    /// clears the pattern.
    pub fn block(&self, pattern: Option<&str>) {
        *self.blocked.lock().unwrap() = pattern.map(str::to_owned);
    }

    /// Withholds replies to statements that contain `pattern`. `None` delivers the withheld replies.
    pub fn withhold_replies(&self, pattern: Option<&str>) {
        self.withhold.send_replace(pattern.map(str::to_owned));
    }

    /// Closes the connection whose reply is being withheld, and stops withholding replies.
    pub fn lose_reply(&self) {
        self.loses_reply.store(true, Ordering::SeqCst);
        self.withhold_replies(None);
    }

    /// Waits until a total of `n` replies have been withheld.
    pub async fn wait_for_withheld(&self, n: usize) {
        let waiting = self.withheld.subscribe().wait_for(|withheld| *withheld >= n).await.map(drop);
        waiting.unwrap();
    }

    /// Waits until the statements recorded since the last `take` satisfy `condition`, and returns them.
    pub async fn wait_until(&self, condition: impl Fn(&[String]) -> bool) -> Vec<String> {
        let mut recorded = self.recorded.subscribe();
        loop {
            let statements = self.statements.lock().unwrap().clone();
            if condition(&statements) {
                return statements;
            }
            recorded.changed().await.unwrap();
        }
    }

    /// Stops forwarding on all current connections without closing them.
    pub fn freeze(&self) {
        self.frozen.send_modify(|frozen| *frozen += 1);
    }

    /// Returns the statements that were prepared outside a transaction, which is unsafe behind a pooler.
    pub fn prepared_outside_transactions(&self) -> BTreeSet<String> {
        self.unpinned.lock().unwrap().clone()
    }

    /// Returns and clears the recorded statements.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.statements.lock().unwrap())
    }
}

fn normalize(sql: &str) -> String {
    sql.trim_end_matches(" /* outbox */").replace("public.", "")
}

/// Parses the frontend messages of the PostgreSQL protocol, version 3.
#[derive(Default)]
struct FrontendParser {
    started: bool,
    bytes: Vec<u8>,
    prepared: HashMap<String, String>,
    bound: HashMap<String, String>,
    is_in_transaction: bool,
    unpinned: Arc<Mutex<BTreeSet<String>>>,
}

impl FrontendParser {
    fn parse(&mut self, chunk: &[u8]) -> Vec<String> {
        self.bytes.extend_from_slice(chunk);
        let mut executed = Vec::new();
        loop {
            let head = usize::from(self.started);
            if self.bytes.len() < head + 4 {
                return executed;
            }
            let length = u32::from_be_bytes(self.bytes[head..head + 4].try_into().unwrap()) as usize;
            if self.bytes.len() < head + length {
                return executed;
            }
            let message: Vec<u8> = self.bytes.drain(..head + length).collect();
            if !self.started {
                // Startup and SSL requests have no type byte. The startup message carries the protocol version.
                self.started = message[4..8] == [0, 3, 0, 0];
                continue;
            }
            let mut texts =
                message[5..].split(|byte| *byte == 0).map(|text| String::from_utf8_lossy(text).into_owned());
            let mut text = || texts.next().unwrap_or_default();
            match message[0] {
                b'Q' => {
                    let sql = normalize(&text());
                    match sql.as_str() {
                        "BEGIN" => self.is_in_transaction = true,
                        "COMMIT" | "ROLLBACK" => self.is_in_transaction = false,
                        _ => {}
                    }
                    executed.push(sql);
                }
                b'P' => {
                    let name = text();
                    let sql = text();
                    if !self.is_in_transaction {
                        self.unpinned.lock().unwrap().insert(normalize(&sql));
                    }
                    self.prepared.insert(name, normalize(&sql));
                }
                b'B' => {
                    let portal = text();
                    let statement = text();
                    let sql = self.prepared.get(&statement).cloned().unwrap_or_default();
                    self.bound.insert(portal, sql);
                }
                b'E' => executed.push(self.bound.get(&text()).cloned().unwrap_or_default()),
                _ => {}
            }
        }
    }
}
