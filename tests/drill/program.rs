//! What a child process does: this test binary, started again by a test with [`super::child::Child`].

use std::{env, future::poll_fn, path::PathBuf, task::Poll, time::Duration};

use outbox_runtime::{Envelope, PublishError, Publisher, Relay};
use sea_orm::{ConnectOptions, Database, sqlx::sqlite::SqliteJournalMode};

use crate::fixtures::order::Order;

/// Says what it sends and what was taken, one line each.
struct Aloud {
    /// Nothing is acknowledged until this file is there.
    gate: Option<PathBuf>,
}

#[allow(clippy::print_stdout, reason = "it is how a child speaks")]
pub fn say(line: &str) {
    println!("{line}");
}

impl Publisher for Aloud {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let context = &event.context;
        let name = format!("{} {} {}", context.event_id, context.aggregate_id, context.aggregate_sequence);
        say(&format!("sends {name}"));
        if let Some(gate) = &self.gate {
            // Looked at whenever something wakes the send, its time-out included.
            poll_fn(|_| if gate.exists() { Poll::Ready(()) } else { Poll::Pending }).await;
        }
        say(&format!("sent {name}"));
        Ok(())
    }
}

fn setting(name: &str) -> Option<String> {
    env::var(format!("OUTBOX_CHILD_{name}")).ok()
}

/// Not a test: does nothing without its settings.
#[test]
#[ignore = "a program that other tests start"]
fn program() {
    let Some(url) = setting("URL") else { return };
    tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing_subscriber::filter::LevelFilter::INFO).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run(url));
}

async fn run(url: String) {
    let mut options = ConnectOptions::new(url);
    options.max_connections(setting("CONNECTIONS").map_or(4, |n| n.parse().unwrap())).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
    });
    let db = Database::connect(options).await.unwrap();
    if let (Some(gateway), Some(event)) = (setting("GATEWAY"), setting("EVENT")) {
        return super::effects::pay(db, &gateway, &event).await;
    }
    let mut relay = Relay::builder(db.clone(), Aloud { gate: setting("GATE").map(PathBuf::from) });
    if let Some(lease) = setting("LEASE") {
        let lease = Duration::from_millis(lease.parse().unwrap());
        relay = relay
            .lease(lease)
            .publish_timeout(lease / 3 * 2)
            .poll(Duration::from_millis(5), Duration::from_millis(100));
    }
    let relay = relay.start().await.unwrap();
    say(&format!("clock {}", chrono::Utc::now().timestamp()));
    say(&format!("relay {}", relay.id()));
    if let Some(orders) = setting("EMIT") {
        let orders: usize = orders.parse().unwrap();
        for _ in 0..orders {
            let mut order = Order::place(0);
            order.raise(1);
            order.save(&db).await.unwrap();
        }
        say("emitted");
    }
    // Until it is killed.
    std::future::pending::<()>().await;
}
