//! How far an outbox has published its events, and how far a subscription has read them.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use crate::{
    db::{
        Dialect, FromRow, StoreError, autocommit,
        batch::{Replies, Request},
    },
    store::outbox::{
        debezium::{self, ConnectorState},
        feed::BatchId,
        route::{Route, rows_in_feed},
    },
};

/// The lowest and highest position in a queue of unpublished events. Both are `None` if it is empty.
#[derive(Clone, Copy, Debug, FromRow)]
pub(crate) struct Queue {
    pub(super) lowest: Option<i64>,
    pub(super) highest: Option<i64>,
}

impl Queue {
    /// Returns the part of the write-ahead log that Debezium has not confirmed.
    pub(crate) fn of_connector(state: &ConnectorState) -> Self {
        // During its snapshot, a connector does not stream, and its slot is ahead of what it has published.
        let confirmed = state.sender.and(state.confirmed).unwrap_or(0);
        Self { lowest: Some(confirmed + 1), highest: Some(state.position) }
    }

    fn columns(dialect: Dialect, route: Route) -> String {
        let end = |rows: &str, order| format!("(SELECT p.position FROM {rows} ORDER BY 1 {order} LIMIT 1)");
        let column = |order, function| match (route, dialect) {
            // The only index by position lists the `in_feed` rows separately.
            (Route::Relay, Dialect::Postgres) => {
                format!(
                    "{function}({}, {})",
                    end(&Route::Feed.queue(dialect), order),
                    end(rows_in_feed(dialect), order)
                )
            }
            _ => end(&route.queue(dialect), order),
        };
        format!("{} AS lowest, {} AS highest", column("ASC", "LEAST"), column("DESC", "GREATEST"))
    }

    /// Returns whether every event of an earlier state of the queue has been published.
    pub(super) fn has_passed(self, earlier: Self) -> bool {
        self.lowest.is_none() || self.lowest > earlier.highest
    }
}

/// One snapshot of the queue, the feed and a subscription.
#[derive(Clone, Copy, Debug, FromRow)]
pub(crate) struct FeedProgress {
    subscription_id: i64,
    #[row(try_with = Queue::from_row)]
    pub(super) queue: Queue,
    #[row(try_with = BatchId::from_row)]
    pub(super) last_batch: BatchId,
    pub(crate) end_position: i64,
    pub(crate) next_position: i64,
    pub(crate) protected_at: Option<DateTime<Utc>>,
}

/// Returns `None` if the subscription does not exist.
pub(crate) async fn of_feed(
    db: &DatabaseConnection,
    subscription: Option<i64>,
) -> Result<Option<FeedProgress>, StoreError> {
    let Some(id) = subscription else { return Ok(None) };
    Ok(FeedProgressOf::run(db, &[FeedProgressOf(id)]).await?.pop().flatten())
}

/// Requests the [`FeedProgress`] of the subscription with this ID.
pub(crate) struct FeedProgressOf(pub(crate) i64);

impl Request for FeedProgressOf {
    type Reply = FeedProgress;

    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, FeedProgress> {
        let ids: Vec<i64> = requests.iter().map(|request| request.0).collect();
        Box::pin(async move {
            let dialect = Dialect::of(db)?;
            let sql = format!(
                "SELECT s.subscription_id, {}, f.first_position, f.stamp, {} AS server,
                   f.next_position AS end_position, s.next_position, s.protected_at
                 FROM (SELECT first_position, next_position, stamp FROM outbox_feed ORDER BY 1 DESC LIMIT 1) f
                 CROSS JOIN outbox_subscriptions s WHERE {}",
                Queue::columns(dialect, Route::Feed),
                dialect.server(),
                dialect.in_list("s.subscription_id", "$1")
            );
            let statement = dialect.statement(sql, [dialect.list(ids.clone())]);
            let rows: Vec<FeedProgress> = autocommit::fetch_all(db, &statement).await?;
            Ok(ids.iter().map(|id| rows.iter().find(|row| row.subscription_id == *id).copied()).collect())
        })
    }
}

/// Returns the relays' queue, and that of Debezium if it is enabled.
pub(crate) async fn of_publishers(db: &DatabaseConnection) -> Result<Vec<Queue>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut queues: Vec<Queue> = debezium::connector_state(db).await?.iter().map(Queue::of_connector).collect();
    let statement = dialect.statement(format!("SELECT {}", Queue::columns(dialect, Route::Relay)), []);
    queues.push(autocommit::fetch_one(db, &statement).await?);
    Ok(queues)
}
