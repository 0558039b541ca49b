//! Runs concurrent calls of `save` and `modify` on a pool that groups writes, and checks the result of each.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures_util::future::join_all;
use outbox_runtime::{BoxError, group_writes};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::order::{self, NotNew, Order},
};
use sea_orm::{DatabaseConnection, EntityTrait as _};
use uuid::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    /// Saves a new order with a total of 1.
    Place,
    Raise,
    /// Raises the total in a method that then fails.
    Reject,
}

impl Call {
    /// Returns the ID of the stored event.
    async fn run(self, db: &DatabaseConnection, id: Uuid) -> Result<Uuid, BoxError> {
        let raise = move |order: &mut Order| {
            order.raise(1);
            if self == Self::Reject { Err(NotNew) } else { Ok(()) }
        };
        let events = match self {
            Self::Place => Order::place_as(id, 1).save(db).await?.events,
            Self::Raise | Self::Reject => Order::modify(db, id, raise).await?.events,
        };
        assert_eq!(events.len(), 1);
        Ok(events[0].event_id)
    }
}

async fn totals(db: &TestDb) -> BTreeMap<Uuid, i64> {
    order::Entity::find().all(&db.conn).await.unwrap().into_iter().map(|row| (row.id, row.total_cents)).collect()
}

/// Returns the order and the ID of each event of an order, sorted.
async fn events(db: &TestDb) -> Vec<(Uuid, Uuid)> {
    let log = db.log().await.into_iter().filter(|event| event.aggregate_type == "order");
    let mut events: Vec<(Uuid, Uuid)> =
        log.map(|event| (event.aggregate_id.parse().unwrap(), event.event_id.parse().unwrap())).collect();
    events.sort_unstable();
    events
}

/// Counts the commits on the only connection of a SQLite pool.
async fn count_commits(pool: &DatabaseConnection, commits: Arc<AtomicUsize>) {
    let mut connection = pool.get_sqlite_connection_pool().acquire().await.unwrap();
    connection.lock_handle().await.unwrap().set_commit_hook(move || {
        commits.fetch_add(1, Ordering::SeqCst);
        true
    });
}

/// Places or raises each order, and raises the first once more if it existed. Further calls must fail: two rejected
/// methods and, with `conflicts`, a duplicate of the first order, which rolls its group back.
///
/// Returns the number of transactions that stored the events, except on MariaDB, which does not group.
pub async fn write_concurrently(db: &TestDb, ids: &[Uuid], conflicts: bool) -> Option<usize> {
    let mut expected_totals = totals(db).await;
    let mut expected_events = events(db).await;
    let mut valid: Vec<(Call, Uuid)> =
        ids.iter().map(|id| (if expected_totals.contains_key(id) { Call::Raise } else { Call::Place }, *id)).collect();
    valid.extend(expected_totals.contains_key(&ids[0]).then_some((Call::Raise, ids[0])));
    // The first call goes alone and occupies the only connection, so that the others form a group.
    let mut calls = vec![(Call::Reject, ids[0])];
    calls.extend(&valid);
    calls.push((Call::Reject, ids[1]));
    calls.extend(conflicts.then_some((Call::Place, ids[0])));

    // A rollback pauses grouping, which a new pool does not inherit.
    let pool = db.connect_with(1).await;
    group_writes(&pool).await;
    let commits = Arc::new(AtomicUsize::new(0));
    if db.kind == Kind::Sqlite {
        count_commits(&pool, Arc::clone(&commits)).await;
    }
    let results = join_all(calls.iter().map(|&(call, id)| call.run(&pool, id))).await;
    pool.close().await.unwrap();

    let mut succeeded = Vec::new();
    let mut stored = Vec::new();
    for (&(call, id), result) in calls.iter().zip(&results) {
        let Ok(event_id) = result else { continue };
        succeeded.push((call, id));
        stored.push(format!("'{event_id}'"));
        expected_events.push((id, *event_id));
        *expected_totals.entry(id).or_default() += 1;
    }
    // Either save of a duplicate may succeed, so the order of the calls does not matter.
    succeeded.sort_unstable();
    valid.sort_unstable();
    assert_eq!(succeeded, valid, "{calls:?} returned {results:#?}");
    expected_events.sort_unstable();
    assert_eq!(events(db).await, expected_events, "INV-1, INV-2: only the successful calls have an event");
    assert_eq!(totals(db).await, expected_totals, "INV-1, INV-2: only the successful calls change a row");

    match db.kind {
        Kind::Sqlite => Some(commits.load(Ordering::SeqCst)),
        Kind::Postgres => {
            let stored = stored.join(", ");
            let sql = format!("SELECT DISTINCT CAST(xmin AS text) FROM outbox_events WHERE event_id IN ({stored})");
            Some(db.texts(&sql).await.len())
        }
        Kind::MariaDb => None,
    }
}

/// After the first round, each places eight orders and raises eight others. A slow host can split or roll back a group,
/// so the rounds continue until one has fewer transactions than either kind has calls.
#[databases(sqlite, extended(postgres))]
async fn concurrent_calls_share_transactions(db: TestDb) {
    db.create_table(order::Entity).await;
    let ids: Vec<Uuid> = (1..=400).map(Uuid::from_u128).collect();
    for (round, ids) in ids.windows(16).step_by(8).enumerate() {
        let transactions = write_concurrently(&db, ids, round < 2).await.unwrap();
        assert!(transactions > 0);
        if round >= 2 && transactions < 8 {
            return;
        }
    }
    panic!("no calls shared a transaction");
}
