//! Hearing of commits in other programs, on a connection that does nothing else.

use std::{sync::Arc, time::Duration};

use sea_orm::{
    DatabaseConnection,
    sqlx::{Acquire as _, Connection as _, PgExecutor, PgPool, Row as _, postgres::PgListener, raw_sql},
};
use tokio::{sync::watch, time::Instant};
use uuid::Uuid;

use super::{handle::Notifications, wake, wake::Heard};
use crate::{
    backoff::Backoff,
    db::StoreError,
    notify::channel::{Channel, Word, connection_of_its_own},
    store::dialect::notify,
    telemetry,
};

/// As it is listed in `pg_stat_activity`.
const NAME: &str = "outbox listener";
/// A probe that has not come back by then will not come.
const PROBE: Duration = Duration::from_secs(3);
/// How often the second connection asks between two questions of the listener, in the end. Where there are only we two, two steps
/// would do.
const LONGEST_STEP: usize = 6;
/// Where notifications do not arrive, somebody may change the pooler; until then there is no hurry.
const SILENT: Duration = Duration::from_mins(5);

/// Why a session of listening ended.
#[derive(Debug, thiserror::Error)]
enum Lost {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the listening connection failed")]
    Connection(#[from] sea_orm::sqlx::Error),
    #[error("the listening connection was closed")]
    Closed,
    #[error("the listening connection did not answer within {0:?}")]
    Dead(Duration),
    #[error(
        "LISTEN has no effect through a pooler in transaction mode, such as pgbouncer, which this connection goes through: give `listen_on` a direct one"
    )]
    Pooled,
    #[error(
        "the relay did not hear the notification that it sent itself: a pooler on the way swallows them, or `listen_on` was given a connection to another database"
    )]
    Silent,
}

/// Listens until nobody wants to hear any more. `None`: `direct` is no pool of `PostgreSQL` connections.
///
/// `lease` sets the measure: a dead connection is found within four thirds of it, or within 20 s.
pub(super) fn start(
    db: DatabaseConnection,
    direct: DatabaseConnection,
    relay_id: String,
    lease: Duration,
) -> Option<watch::Receiver<Heard>> {
    let own = connection_of_its_own(&direct, NAME, wake::LISTEN_PATIENCE)?;
    let (heard, hearing) = watch::channel(Heard { state: Notifications::Starting, ..Heard::default() });
    let ping_every = lease.min(Duration::from_secs(15));
    let listener = Listener { db, direct, relay_id, own, ping_every, ping_limit: ping_every / 3 };
    tokio::spawn(async move {
        tokio::select! {
            () = heard.closed() => {}
            () = listener.run(&heard) => {}
        }
    });
    Some(hearing)
}

struct Listener {
    /// The relay's pool, which knows the `search_path`.
    db: DatabaseConnection,
    direct: DatabaseConnection,
    /// For the log only.
    #[cfg_attr(not(feature = "tracing"), expect(dead_code))]
    relay_id: String,
    own: PgPool,
    ping_every: Duration,
    ping_limit: Duration,
}

impl Listener {
    async fn run(mut self, heard: &watch::Sender<Heard>) {
        let mut waits = outage();
        loop {
            let lost = self.session(heard).await;
            let was_working = heard.borrow().state == Notifications::Working;
            if was_working {
                waits = outage();
            }
            let reason = telemetry::chain(&lost);
            let is_news = was_working || heard.borrow().state == Notifications::Starting;
            if is_news {
                telemetry::warning!(relay = %self.relay_id, "notifications do not arrive, polling goes on: {reason}");
            }
            let state = Notifications::NotArriving(Arc::from(reason));
            heard.send_if_modified(|heard| {
                let is_change = heard.state != state;
                heard.state = state;
                is_change
            });
            // What is left of the connection goes with its pool; one that is dead would be waited for.
            self.own = connection_of_its_own(&self.direct, NAME, wake::LISTEN_PATIENCE).unwrap_or(self.own);
            wake::pause(if matches!(lost, Lost::Silent | Lost::Pooled) { SILENT } else { waits.next() }).await;
        }
    }

    /// Listens until the connection is lost.
    async fn session(&self, heard: &watch::Sender<Heard>) -> Lost {
        match self.listen(heard).await {
            Ok(never) => match never {},
            Err(lost) => lost,
        }
    }

    async fn listen(&self, heard: &watch::Sender<Heard>) -> Result<std::convert::Infallible, Lost> {
        let limit = wake::LISTEN_PATIENCE;
        let timed_out = || Lost::Store(StoreError::TimedOut(limit));
        let channel = wake::within(limit, Channel::of(&self.db)).await.ok_or_else(timed_out)??;
        let subscribe = async {
            let mut listener = PgListener::connect_with(&self.own).await?;
            // A connection that was lost is not replaced in silence: what was said meanwhile is lost too.
            listener.eager_reconnect(false);
            self.look_for_a_pooler(&mut listener).await?;
            listener.listen(channel.as_str()).await?;
            Ok::<_, Lost>(listener)
        };
        let mut listener = wake::within(limit, subscribe).await.ok_or_else(timed_out)??;
        // Only now: what is committed after this look is heard of.
        heard.send_modify(|heard| heard.said.commits = heard.said.commits.wrapping_add(1));
        self.probe(&channel, &mut listener, heard).await?;
        heard.send_modify(|heard| heard.state = Notifications::Working);
        telemetry::notice!(relay = %self.relay_id, channel = channel.as_str(), "notifications arrive");
        loop {
            if let Some(received) = wake::within(self.ping_every, listener.try_recv()).await {
                let word = received?.ok_or(Lost::Closed)?.payload().parse();
                hear(word.ok(), heard);
            } else {
                let ping = async { listener.acquire().await?.ping().await };
                wake::within(self.ping_limit, ping).await.ok_or(Lost::Dead(self.ping_limit))??;
                while let Some(notification) = listener.next_buffered() {
                    hear(notification.payload().parse().ok(), heard);
                }
            }
        }
    }

    /// A pooler in transaction mode would take LISTEN to whichever server process is free. What arrives there later goes
    /// to whoever uses it then, a stranger whose driver fails at it: so it must not even be tried.
    async fn look_for_a_pooler(&self, listener: &mut PgListener) -> Result<(), Lost> {
        // It asks for server processes, too.
        let Some(other) = connection_of_its_own(&self.direct, NAME, wake::LISTEN_PATIENCE) else { return Ok(()) };
        let Ok(other) = other.acquire().await else {
            telemetry::detail!(relay = %self.relay_id, "no second connection: whether there is a pooler is not known");
            return Ok(());
        };
        let mut other = other.detach();
        // A process is the listener's own, or whoever asks next may be given it. Some poolers give out the last one first, others
        // all in turn, and other programs move them about. In turn, steps of one length would meet the same ones for ever.
        let first = process(&mut *listener).await?;
        for steps in 1..=LONGEST_STEP {
            for _ in 0..steps {
                if process(&mut other).await? == first {
                    return Err(Lost::Pooled);
                }
            }
            if process(&mut *listener).await? != first {
                return Err(Lost::Pooled);
            }
        }
        Ok(other.close().await?)
    }

    /// Says something through an ordinary connection and waits to hear it.
    async fn probe(
        &self,
        channel: &Channel,
        listener: &mut PgListener,
        heard: &watch::Sender<Heard>,
    ) -> Result<(), Lost> {
        let probe = Word::Probe(Uuid::now_v7());
        let limit = wake::LISTEN_PATIENCE;
        let said = wake::within(limit, channel.say(&self.db, probe)).await.ok_or(StoreError::TimedOut(limit))?;
        said.map_err(StoreError::from)?;
        let deadline = Instant::now() + PROBE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let received = wake::within(left, listener.try_recv()).await.ok_or(Lost::Silent)?;
            let word = received?.ok_or(Lost::Closed)?.payload().parse().ok();
            if word == Some(probe) {
                return Ok(());
            }
            hear(word, heard);
        }
    }
}

async fn process(connection: impl PgExecutor<'_>) -> Result<i32, sea_orm::sqlx::Error> {
    raw_sql(notify::PROCESS).fetch_one(connection).await?.try_get(0)
}

fn hear(word: Option<Word>, heard: &watch::Sender<Heard>) {
    match word {
        Some(Word::Committed) => heard.send_modify(|heard| heard.said.commits = heard.said.commits.wrapping_add(1)),
        Some(Word::Repaired) => heard.send_modify(|heard| heard.said.repairs = heard.said.repairs.wrapping_add(1)),
        Some(Word::Soon) => heard.send_modify(|heard| heard.said.hints = heard.said.hints.wrapping_add(1)),
        // Another relay's probe, or a word of a version to come.
        Some(Word::Probe(_)) | None => {}
    }
}

fn outage() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30))
}
