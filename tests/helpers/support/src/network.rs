//! A TCP proxy that injects disconnects, latency and half-closed connections.

use std::{io, net::SocketAddr, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Up,
    /// Closes existing and new connections.
    Down,
    /// Delays each chunk of data by 10 ms.
    Slow,
    /// Sends EOF to the server without notifying the client.
    HalfClosed,
    /// Discards all data and keeps connections open.
    Silent,
}

#[derive(Debug)]
pub struct Link {
    pub address: SocketAddr,
    state: watch::Sender<LinkState>,
    server: watch::Sender<String>,
    failovers: watch::Sender<()>,
}

impl Link {
    /// Listens on a free port and forwards to `server` (`host:port`).
    pub fn to(server: String) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let link = Self {
                address: listener.local_addr().unwrap(),
                state: watch::Sender::new(LinkState::Up),
                server: watch::Sender::new(server),
                failovers: watch::Sender::new(()),
            };
            let state = link.state.clone();
            let server = link.server.clone();
            let failovers = link.failovers.clone();
            tokio::spawn(async move {
                while let Ok((mut client, _)) = listener.accept().await {
                    let mut state = state.subscribe();
                    let mut failover = failovers.subscribe();
                    let server = server.borrow().clone();
                    tokio::spawn(async move {
                        let forwarding = state.clone();
                        let proxying = async move {
                            tokio::select! {
                                biased;
                                Ok(()) = failover.changed() => {}
                                _ = proxy(&mut client, server, forwarding) => return,
                            }
                            let _ = tokio::io::copy(&mut client, &mut tokio::io::sink()).await;
                        };
                        tokio::select! {
                            biased;
                            _ = state.wait_for(|state| *state == LinkState::Down) => {}
                            // One side closed the connection.
                            () = proxying => {}
                        }
                    });
                }
            });
            link
        })
    }

    /// Forwards new connections to `server`. Existing connections are unaffected, as after a DNS change.
    pub fn redirect(&self, server: String) {
        self.server.send_replace(server);
    }

    /// Ends the server's side of the existing connections and silently drops their data. New connections work.
    pub fn fail_over(&self) {
        self.failovers.send_replace(());
    }

    /// Changes the state of all connections. For [`LinkState::Down`], waits until they are closed.
    pub async fn set_state(&self, state: LinkState) {
        self.state.send_replace(state);
        if state == LinkState::Down {
            // Each connection has a receiver.
            self.state.closed().await;
        }
    }
}

async fn proxy(client: &mut TcpStream, server: String, state: watch::Receiver<LinkState>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let upstream = async {
        let half_closed = async |mut state: watch::Receiver<LinkState>| {
            // The sender is dropped when the test ends.
            let _ = state.wait_for(|state| *state == LinkState::HalfClosed).await;
        };
        let mut to_server = to_server;
        tokio::select! {
            forwarded = forward(from_client, &mut to_server, &state) => forwarded,
            () = half_closed(state.clone()) => {
                to_server.shutdown().await?;
                let _ = state.clone().wait_for(|state| *state != LinkState::HalfClosed).await;
                Err(io::ErrorKind::ConnectionReset.into())
            }
        }
    };
    let mut to_client = to_client;
    tokio::try_join!(upstream, forward(from_server, &mut to_client, &state)).map(drop)
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    state: &watch::Receiver<LinkState>,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        if *state.borrow() == LinkState::Silent {
            continue;
        }
        let is_slow = *state.borrow() == LinkState::Slow;
        if is_slow {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}
