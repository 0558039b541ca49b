//! A TCP proxy that adds a delay to each round trip.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use tokio::{net::TcpListener, task::JoinHandle};

/// Stops accepting connections when dropped.
#[derive(Debug)]
pub(crate) struct Proxy {
    /// The proxy's port on 127.0.0.1.
    pub(crate) port: u16,
    listener: JoinHandle<io::Result<()>>,
}

impl Proxy {
    /// Starts a proxy that forwards requests to `server` immediately, and its replies after `delay`.
    pub(crate) async fn start(server: (String, u16), delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        Ok(Self { port: listener.local_addr()?.port(), listener: tokio::spawn(accept(listener, server, delay)) })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.listener.abort();
    }
}

async fn accept(listener: TcpListener, server: (String, u16), delay: Duration) -> io::Result<()> {
    loop {
        let client = listener.accept().await?.0.into_std()?;
        let server = server.clone();
        // Tokio's timer would add up to a millisecond. Threads also keep the proxy fast in a debug build.
        thread::spawn(move || forward(&client, &TcpStream::connect(server)?, delay));
    }
}

fn forward(client: &TcpStream, server: &TcpStream, delay: Duration) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (delayed, due) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            let (mut from, mut to) = (client, server);
            io::copy(&mut from, &mut to).and(server.shutdown(Shutdown::Both))
        });
        scope.spawn(move || receive(server, &delayed, delay));
        deliver(&due, client).and(client.shutdown(Shutdown::Both))
    })
}

/// A part of a reply, and the time at which it is due.
type Chunk = (Vec<u8>, Instant);

fn receive(mut server: &TcpStream, delayed: &mpsc::Sender<Chunk>, delay: Duration) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = server.read(&mut buffer)?;
        let chunk = buffer.get(..length).unwrap_or_default().to_vec();
        if chunk.is_empty() || delayed.send((chunk, Instant::now() + delay)).is_err() {
            return Ok(());
        }
    }
}

fn deliver(due: &mpsc::Receiver<Chunk>, mut client: &TcpStream) -> io::Result<()> {
    for (chunk, at) in due {
        thread::sleep(at.saturating_duration_since(Instant::now()));
        client.write_all(&chunk)?;
    }
    Ok(())
}
