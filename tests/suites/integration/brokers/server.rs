//! Runs a dedicated broker process for a test, with its own port and data directory.

use std::{path::Path, process::Stdio, sync::Mutex};

use outbox_test_support::{
    database_server::serve,
    signal::{self, Signal},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, BufReader},
    process::{Child, Command},
    sync::mpsc,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Software {
    /// Only the stages of the full tier install it.
    Kafka,
    /// A Kafka Connect worker with Debezium.
    KafkaConnect,
    Nats,
    /// Takes about ten seconds to start.
    RabbitMq,
    Redis,
}

#[derive(Debug)]
pub struct Server {
    software: Software,
    pub port: u16,
    dir: TempDir,
    is_tls: bool,
    /// Further command-line arguments.
    arguments: Vec<String>,
    child: Mutex<Option<Child>>,
}

impl Server {
    pub async fn start(software: Software) -> Self {
        Self::start_with(software, free_port(), Vec::new()).await
    }

    /// Starts a server with further command-line `arguments`.
    pub async fn start_with(software: Software, port: u16, arguments: Vec<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Self { software, port, dir, is_tls: false, arguments, child: Mutex::default() };
        server.restart().await;
        server
    }

    /// Starts three NATS nodes. Each is named after its port.
    pub async fn start_nats_cluster() -> Vec<Self> {
        let routes = [(); 3].map(|()| format!("nats://127.0.0.1:{}", free_port()));
        let mut nodes = Vec::new();
        for route in &routes {
            let port = free_port();
            let all = routes.join(",");
            let arguments = format!("--name {port} --cluster_name outbox --cluster {route} --routes {all}");
            nodes.push(Self::start_with(Software::Nats, port, arguments.split(' ').map(Into::into).collect()).await);
        }
        nodes
    }

    /// Starts three Kafka nodes, with three replicas per partition and `min.insync.replicas=2`.
    pub async fn start_kafka_cluster() -> Vec<Self> {
        let controllers = [(); 3].map(|()| free_port().to_string());
        let start = |own| {
            Self::start_with(Software::Kafka, free_port(), [own].into_iter().chain(controllers.clone()).collect())
        };
        // No node is ready until a quorum runs.
        futures_util::future::join_all(controllers.clone().map(start)).await
    }

    /// Starts one Kafka node with further `settings`, one per line.
    pub async fn start_kafka(settings: &str) -> Self {
        let software = Software::Kafka;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("kafka.conf"), settings).unwrap();
        let server =
            Self { software, port: free_port(), dir, is_tls: false, arguments: Vec::new(), child: Mutex::default() };
        server.restart().await;
        server
    }

    /// Starts RabbitMQ with the JSON `definitions` of its virtual hosts, users and policies.
    pub async fn start_rabbitmq(definitions: &str) -> Self {
        let software = Software::RabbitMq;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("definitions.json");
        std::fs::write(&file, definitions).unwrap();
        let settings = format!("load_definitions = {}\n", file.display());
        std::fs::write(dir.path().join("rabbitmq.conf"), settings).unwrap();
        let server =
            Self { software, port: free_port(), dir, is_tls: false, arguments: Vec::new(), child: Mutex::default() };
        server.restart().await;
        server
    }

    /// Starts Redis with further `arguments`, which are separated by spaces.
    pub async fn start_redis(arguments: &str) -> Self {
        Self::start_with(Software::Redis, free_port(), arguments.split(' ').map(Into::into).collect()).await
    }

    /// Starts a Sentinel that monitors `primary` as the service `outbox`.
    pub async fn start_sentinel(primary: &Self) -> Self {
        let software = Software::Redis;
        let dir = tempfile::tempdir().unwrap();
        let settings = format!(
            "sentinel monitor outbox 127.0.0.1 {} 1\nsentinel down-after-milliseconds outbox 2000\n\
             sentinel failover-timeout outbox 5000\n",
            primary.port
        );
        std::fs::write(dir.path().join("sentinel.conf"), settings).unwrap();
        let server =
            Self { software, port: free_port(), dir, is_tls: false, arguments: Vec::new(), child: Mutex::default() };
        server.restart().await;
        server
    }

    /// Starts a broker with the files of [`configure_tls`], which are in [`dir`](Self::dir).
    pub async fn start_tls(software: Software) -> Self {
        let port = free_port();
        let dir = configure_tls(port).await;
        let server = Self { software, port, dir, is_tls: true, arguments: Vec::new(), child: Mutex::default() };
        server.restart().await;
        server
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn command(&self) -> (Command, &'static str) {
        let port = self.port.to_string();
        let dir = self.dir.path();
        let mut command;
        let ready = match self.software {
            Software::Kafka => {
                command = serve("kafka", dir, self.port);
                "Kafka Server started"
            }
            Software::KafkaConnect => {
                command = serve("connect", dir, self.port);
                "Kafka Connect started"
            }
            Software::Nats => {
                command = Command::new("nats-server");
                command.args(["-a", "127.0.0.1", "-p", &port, "-js", "-sd"]).arg(dir);
                if self.is_tls {
                    command.arg("-c").arg(dir.join("nats.conf"));
                }
                "Server is ready"
            }
            Software::RabbitMq => {
                let plaintext_port = if self.is_tls { free_port() } else { self.port };
                command = serve("rabbitmq", dir, plaintext_port);
                "completed with"
            }
            Software::Redis if dir.join("sentinel.conf").exists() => {
                command = Command::new("redis-server");
                command.arg(dir.join("sentinel.conf")).args(["--sentinel", "--bind", "127.0.0.1", "--port", &port]);
                "+monitor"
            }
            Software::Redis => {
                command = Command::new("redis-server");
                command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--appendonly", "yes"]);
                command.args(["--appendfsync", "always", "--proto-max-bulk-len", "1mb", "--dir"]).arg(dir);
                if self.is_tls {
                    command.args(["--port", "0", "--include"]).arg(dir.join("redis.conf"));
                }
                "Ready to accept connections"
            }
        };
        (command, ready)
    }

    /// Starts the process and waits until it is ready.
    pub async fn restart(&self) {
        let (mut command, ready) = self.command();
        command
            .args(&self.arguments)
            .current_dir(self.dir())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}: `tests/run` installs it"));
        let (sender, mut lines) = mpsc::unbounded_channel();
        tokio::spawn(forward_lines(child.stdout.take().unwrap(), sender.clone()));
        tokio::spawn(forward_lines(child.stderr.take().unwrap(), sender));
        let mut output = Vec::new();
        loop {
            let line = lines.recv().await.unwrap_or_else(|| panic!("{:?} exited early: {output:#?}", self.software));
            if line.contains(ready) {
                break;
            }
            output.push(line);
        }
        *self.child.lock().unwrap() = Some(child);
    }

    /// Kills the process without a graceful shutdown.
    pub async fn kill(&self) {
        let child = self.child.lock().unwrap().take();
        child.unwrap().kill().await.unwrap();
    }

    /// Shuts the server down gracefully.
    pub async fn stop(&self) {
        self.signal(Signal::TERM);
        let child = self.child.lock().unwrap().take();
        child.unwrap().wait().await.unwrap();
    }

    pub fn signal(&self, signal: Signal) {
        signal::send(self.child.lock().unwrap().as_ref().unwrap().id().unwrap(), signal);
    }
}

/// Returns a directory with certificates, and with broker configurations that serve TLS on `port`.
pub async fn configure_tls(port: u16) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/configure-tls"));
    let output = command.arg(dir.path()).arg(port.to_string()).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    dir
}

/// Returns a port that no outgoing connection takes while its server starts or restarts.
pub fn free_port() -> u16 {
    let output = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/free-port")).output();
    String::from_utf8(output.unwrap().stdout).unwrap().trim().parse().unwrap()
}

/// Reads until EOF, so that the server never blocks on a full pipe.
async fn forward_lines(output: impl AsyncRead + Unpin, lines: mpsc::UnboundedSender<String>) {
    let mut output = BufReader::new(output).lines();
    while let Ok(Some(line)) = output.next_line().await {
        // The receiver is dropped once the server is ready.
        let _ = lines.send(line);
    }
}
