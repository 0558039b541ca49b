//! A way to a server that can be cut, slowed down, or closed in one direction.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weather {
    Fair,
    /// Connections are closed, and so is each new one.
    Cut,
    /// Whatever is said arrives a little later.
    Slow,
    /// Servers hear that their clients have hung up, who know nothing of it.
    HalfClosed,
}

#[derive(Debug)]
pub struct Link {
    pub address: SocketAddr,
    weather: watch::Sender<Weather>,
}

impl Link {
    /// Listens on a free port and forwards to `server` (`host:port`).
    pub async fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Self { address: listener.local_addr().unwrap(), weather: watch::Sender::new(Weather::Fair) };
        let weather = link.weather.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (mut weather, talking) = (weather.subscribe(), talk(client, server.clone(), weather.subscribe()));
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = weather.wait_for(|weather| *weather == Weather::Cut) => {}
                        // Either end has hung up.
                        _ = talking => {}
                    }
                });
            }
        });
        link
    }

    /// What is under way is under the new weather when this returns.
    pub async fn turns(&self, weather: Weather) {
        self.weather.send_replace(weather);
        if weather == Weather::Cut {
            // Each connection has a receiver.
            self.weather.closed().await;
        }
    }
}

async fn talk(mut client: TcpStream, server: String, weather: watch::Receiver<Weather>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let there = async {
        let hanging_up = async |mut weather: watch::Receiver<Weather>| {
            // The sender is gone when the test is over.
            let _ = weather.wait_for(|weather| *weather == Weather::HalfClosed).await;
        };
        let mut to_server = to_server;
        tokio::select! {
            forwarded = forward(from_client, &mut to_server, &weather) => forwarded,
            () = hanging_up(weather.clone()) => {
                to_server.shutdown().await?;
                let _ = weather.clone().wait_for(|weather| *weather != Weather::HalfClosed).await;
                Err(io::ErrorKind::ConnectionReset.into())
            }
        }
    };
    let mut to_client = to_client;
    tokio::try_join!(there, forward(from_server, &mut to_client, &weather)).map(drop)
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    weather: &watch::Receiver<Weather>,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        let is_slow = *weather.borrow() == Weather::Slow;
        if is_slow {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}
