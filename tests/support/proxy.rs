//! A TCP proxy in front of `PostgreSQL` that writes down what a client asks for.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// The statements that went through, in order: simple queries, and executions of prepared ones by their text.
#[derive(Clone, Debug)]
pub struct Wiretap {
    pub address: SocketAddr,
    statements: Arc<Mutex<Vec<String>>>,
    /// How many went through since the start.
    heard: watch::Sender<usize>,
    /// How often the connections open by then were cut off in silence.
    frozen: watch::Sender<usize>,
    /// A connection that asks for something with this in it is cut off in silence before the server hears of it.
    blocked: Arc<Mutex<Option<String>>>,
    /// Answers to statements with this in them stay here.
    kept: watch::Sender<Option<String>>,
    /// How many answers were kept back.
    answers: watch::Sender<usize>,
    /// Makes the next withheld reply close its connection instead of being delivered.
    loses_reply: Arc<AtomicBool>,
}

impl Wiretap {
    /// Listens on a free port and forwards to `server` (`host:port`).
    pub async fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tap = Self {
            address: listener.local_addr().unwrap(),
            statements: Arc::default(),
            heard: watch::Sender::new(0),
            frozen: watch::Sender::new(0),
            blocked: Arc::default(),
            kept: watch::Sender::new(None),
            answers: watch::Sender::new(0),
            loses_reply: Arc::default(),
        };
        let loses_reply = Arc::clone(&tap.loses_reply);
        let (statements, heard, frozen) = (Arc::clone(&tap.statements), tap.heard.clone(), tap.frozen.clone());
        let (blocked, kept, answers) = (Arc::clone(&tap.blocked), tap.kept.clone(), tap.answers.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let upstream = TcpStream::connect(&server).await.unwrap();
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = upstream.into_split();
                let (mut cut, mut cut_too) = (frozen.subscribe(), frozen.subscribe());
                let is_kept = Arc::new(AtomicBool::new(false));
                let (keeps, mut kept, answers) = (Arc::clone(&is_kept), kept.subscribe(), answers.clone());
                let (keep_patterns, loses_reply) = (kept.clone(), Arc::clone(&loses_reply));
                let answering = async move {
                    let mut chunk = vec![0; 65_536];
                    loop {
                        let read = from_server.read(&mut chunk).await.unwrap_or(0);
                        if keeps.load(Ordering::SeqCst) && kept.borrow().is_some() {
                            answers.send_modify(|answers| *answers += 1);
                            drop(kept.wait_for(Option::is_none).await);
                            keeps.store(false, Ordering::SeqCst);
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
                        () = answering => {}
                        // Neither end is told.
                        Ok(()) = cut.changed() => std::future::pending().await,
                    }
                });
                let (statements, heard, blocked) = (Arc::clone(&statements), heard.clone(), Arc::clone(&blocked));
                tokio::spawn(async move {
                    let mut listener = Listener::default();
                    let mut chunk = vec![0; 65_536];
                    loop {
                        let read = tokio::select! {
                            read = from_client.read(&mut chunk) => read.unwrap_or(0),
                            Ok(()) = cut_too.changed() => std::future::pending().await,
                        };
                        // Written down first: its answer may reach the test before this task runs again.
                        let more = listener.hear(&chunk[..read]);
                        let asks = |pattern: &Option<String>| {
                            pattern.as_ref().is_some_and(|pattern| more.iter().any(|sql| sql.contains(pattern)))
                        };
                        let is_blocked = asks(&blocked.lock().unwrap());
                        if asks(&keep_patterns.borrow()) {
                            is_kept.store(true, Ordering::SeqCst);
                        }
                        let count = more.len();
                        statements.lock().unwrap().extend(more);
                        heard.send_modify(|heard| *heard += count);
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
    }

    /// A pool of one connection to the test's `PostgreSQL` database that goes through here, ready for use.
    pub async fn on(db: &super::TestDb) -> (Self, sea_orm::DatabaseConnection) {
        let tap = Self::start(db.address().to_owned()).await;
        let mut options = sea_orm::ConnectOptions::new(db.url_at(tap.address));
        options.max_connections(1).min_connections(1).sqlx_logging(false).test_before_acquire(false);
        let pool = sea_orm::Database::connect(options).await.unwrap();
        pool.ping().await.unwrap();
        tap.take();
        (tap, pool)
    }

    /// A pool of this many connections that goes through here.
    pub async fn pool(&self, db: &super::TestDb, connections: u32) -> sea_orm::DatabaseConnection {
        let mut options = sea_orm::ConnectOptions::new(db.url_at(self.address));
        options.max_connections(connections).sqlx_logging(false).test_before_acquire(false);
        sea_orm::Database::connect(options).await.unwrap()
    }

    /// From now on each connection that asks for something with `pattern` in it is cut off in silence, before the server
    /// hears of it. `None`: none any more.
    pub fn block(&self, pattern: Option<&str>) {
        *self.blocked.lock().unwrap() = pattern.map(str::to_owned);
    }

    /// Answers to statements with `pattern` in them stay here. `None`: what was kept goes on.
    pub fn keep_answers(&self, pattern: Option<&str>) {
        self.kept.send_replace(pattern.map(str::to_owned));
    }

    /// Closes the connection whose reply is being withheld, and stops withholding replies.
    pub fn lose_reply(&self) {
        self.loses_reply.store(true, Ordering::SeqCst);
        self.keep_answers(None);
    }

    /// Returns when so many answers were kept back since the start.
    pub async fn wait_for_kept(&self, n: usize) {
        let waiting = self.answers.subscribe().wait_for(|answers| *answers >= n).await.map(drop);
        waiting.unwrap();
    }

    /// Returns what was executed since the last `take`, as soon as it is enough.
    pub async fn wait_until(&self, enough: impl Fn(&[String]) -> bool) -> Vec<String> {
        let mut heard = self.heard.subscribe();
        loop {
            let so_far = self.statements.lock().unwrap().clone();
            if enough(&so_far) {
                return so_far;
            }
            heard.changed().await.unwrap();
        }
    }

    /// Connections open by now stay open, and nothing passes on them any more.
    pub fn freeze(&self) {
        self.frozen.send_modify(|frozen| *frozen += 1);
    }

    /// What was executed since the last call.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.statements.lock().unwrap())
    }
}

/// Understands the client's half of `PostgreSQL`'s protocol, version 3.
#[derive(Default)]
struct Listener {
    started: bool,
    bytes: Vec<u8>,
    prepared: HashMap<String, String>,
    bound: HashMap<String, String>,
}

impl Listener {
    fn hear(&mut self, chunk: &[u8]) -> Vec<String> {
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
                // Start-up and SSL requests have no kind; the start-up message says protocol 3.
                self.started = message[4..8] == [0, 3, 0, 0];
                continue;
            }
            let mut texts =
                message[5..].split(|byte| *byte == 0).map(|text| String::from_utf8_lossy(text).into_owned());
            let mut text = || texts.next().unwrap_or_default();
            match message[0] {
                b'Q' => executed.push(text()),
                b'P' => {
                    let (name, sql) = (text(), text());
                    self.prepared.insert(name, sql);
                }
                b'B' => {
                    let (portal, statement) = (text(), text());
                    let sql = self.prepared.get(&statement).cloned().unwrap_or_default();
                    self.bound.insert(portal, sql);
                }
                b'E' => executed.push(self.bound.get(&text()).cloned().unwrap_or_default()),
                _ => {}
            }
        }
    }
}
