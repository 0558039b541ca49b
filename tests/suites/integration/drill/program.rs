//! The program that [`outbox_test_support::child::Child`] runs by default.

use std::{env, future::poll_fn, path::PathBuf, task::Poll, time::Duration};

use outbox_runtime::{
    Envelope, Relay,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{child::notify_parent, fixtures::order::Order};
use sea_orm::{ConnectOptions, Database, sqlx::sqlite::SqliteJournalMode};

/// Prints one line when a publish starts and another when it is acknowledged.
struct PrintingPublisher {
    /// Acknowledgements are withheld until this file exists.
    gate: Option<PathBuf>,
}

impl Publisher for PrintingPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let context = &event.context;
        let name = format!("{} {} {}", context.event_id, context.aggregate_id, context.aggregate_sequence);
        notify_parent(&format!("sending {name}"));
        if let Some(gate) = &self.gate {
            // No waker is registered, so the file is checked only when something else, such as the publish timeout,
            // wakes the task.
            poll_fn(|_| if gate.exists() { Poll::Ready(()) } else { Poll::Pending }).await;
        }
        notify_parent(&format!("sent {name}"));
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

fn setting(name: &str) -> Option<String> {
    env::var(format!("OUTBOX_CHILD_{name}")).ok()
}

/// Entry point of the child process. Does nothing unless `OUTBOX_CHILD_URL` is set.
#[test]
#[ignore = "runs as a child process of other tests"]
fn child_process() {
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
        return super::effects::run_child(db, &gateway, &event).await;
    }
    let mut relay = Relay::builder(db.clone(), PrintingPublisher { gate: setting("GATE").map(PathBuf::from) });
    if let Some(lease) = setting("LEASE") {
        let lease = Duration::from_millis(lease.parse().unwrap());
        relay = relay
            .lease(lease)
            .publish_timeout(lease / 3 * 2)
            .poll_interval(Duration::from_millis(5), Duration::from_millis(100));
    }
    let relay = relay.start().await.unwrap();
    notify_parent(&format!("clock {}", chrono::Utc::now().timestamp()));
    notify_parent(&format!("relay {}", relay.id()));
    if let Some(orders) = setting("EMIT") {
        let orders: usize = orders.parse().unwrap();
        for _ in 0..orders {
            let mut order = Order::place(0);
            order.raise(1);
            order.save(&db).await.unwrap();
        }
        notify_parent("emitted");
    }
    // Run until killed.
    std::future::pending::<()>().await;
}
