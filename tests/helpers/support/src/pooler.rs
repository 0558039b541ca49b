//! Runs a dedicated pgbouncer in transaction mode.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::{SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    process::{Child, Command, Stdio},
};

use sea_orm::{ConnectOptions, Database, DatabaseConnection};

use crate::TestDb;

/// A pgbouncer process that is killed on drop.
#[derive(Debug)]
pub struct Pooler {
    child: Child,
    address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Pooler {
    /// Starts pgbouncer with at most `servers` connections to `db`. Clients must disable the statement cache, because
    /// version 1.18 does not support prepared statements.
    pub fn in_transaction_mode(db: &TestDb, servers: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // The directory must stay readable after pgbouncer drops root privileges.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (host, port) = db.address().rsplit_once(':').unwrap();
        let ini = dir.path().join("pgbouncer.ini");
        let settings = format!(
            "[databases]\n* = host={host} port={port} user=postgres\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {}\n\
             unix_socket_dir =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = {servers}\nmax_client_conn = 200\n\
             ignore_startup_parameters = extra_float_digits\nserver_round_robin = 1\n",
            address.port()
        );
        fs::write(&ini, settings).unwrap();
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new("pgbouncer");
        // pgbouncer cannot run as root.
        if fs::metadata("/proc/self").is_ok_and(|me| std::os::unix::fs::MetadataExt::uid(&me) == 0) {
            command.args(["-u", "nobody"]);
        }
        let spawned = command.arg(&ini).env("PATH", path).stderr(Stdio::piped()).spawn();
        let mut child = spawned.expect("failed to spawn pgbouncer; `tests/run` installs it");
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut output = String::new();
        while !output.contains("process up") {
            let line = lines.next().unwrap_or_else(|| panic!("pgbouncer exited early: {output}")).unwrap();
            output.push_str(&line);
        }
        // Keep draining stderr, so that pgbouncer never blocks on a full pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Self { child, address, _dir: dir }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Opens a pool through pgbouncer, with the statement cache disabled.
    pub async fn connect(&self, db: &TestDb, connections: u32) -> DatabaseConnection {
        let mut options = ConnectOptions::new(format!("{}&statement-cache-capacity=0", db.url_at(self.address)));
        options.max_connections(connections).sqlx_logging(false);
        Database::connect(options).await.unwrap()
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
