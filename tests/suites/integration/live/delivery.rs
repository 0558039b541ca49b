//! Which commits a stream sees, and when it ends.

use std::time::Duration;

use chrono::Utc;
use futures_util::{FutureExt as _, future::join_all};
use outbox_runtime::{
    admin::Rebuild,
    prelude::*,
    replay::{Replay, Selection},
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    consumer::AUDIT,
    database_transport::{append, create_tables, envelope, messages, new_transport, record, until_applied},
    fixtures::tally::{Raised, Tally, TallyEvent},
    wait::within,
};
use tokio_util::sync::CancellationToken;

use super::replica::{Replica, next, opened, raise, take};

async fn with_consumer(db: &TestDb) -> Replica {
    Replica::of(Service::builder(db.connect().await).consumer("billing", |consumer| consumer.on(record))).await
}

#[databases(sqlite, postgres, mariadb)]
async fn every_replica_sees_every_event_in_one_order(db: TestDb) {
    create_tables(&db).await;
    let replicas = [with_consumer(&db).await, with_consumer(&db).await];
    let (mut first, mut second) = (replicas[0].watch::<TallyEvent>().await, replicas[1].watch::<TallyEvent>().await);

    // One writer appends first and commits last, except on SQLite, where it would block the others.
    let (has_appended, may_commit) = (CancellationToken::new(), CancellationToken::new());
    let late = transact(&db.conn, async |tx: &Tx| {
        Tally::append(tx, 4, Raised { by: 1, total: 1 }).await?;
        has_appended.cancel();
        if db.kind != Kind::Sqlite {
            may_commit.cancelled().await;
        }
        Ok::<_, Failed>(())
    });
    let others = async {
        has_appended.cancelled().await;
        join_all([1, 2, 3].map(async |id| {
            for _ in 0..10 {
                raise(&db.conn, id).await;
            }
        }))
        .await;
        let seen = take(&mut first, 30).await;
        may_commit.cancel();
        seen
    };
    let (late, mut seen) = tokio::join!(late, others);
    late.unwrap();
    let schedule = async |tx: &Tx| {
        Ok::<_, Failed>(Tally::schedule_timer_for(tx, 5, "raise", Utc::now(), Raised { by: 1, total: 1 }).await?)
    };
    transact(&db.conn, schedule).await.unwrap();
    append(&db.conn, &envelope("6", 1)).await.unwrap();
    seen.extend(take(&mut first, 3).await);

    assert_eq!(take(&mut second, 33).await, seen);
    for (id, count) in [(1, 10), (2, 10), (3, 10), (4, 1), (5, 1), (6, 1)] {
        let own: Vec<_> = seen.iter().filter(|item| item.starts_with(&format!("{id}/"))).cloned().collect();
        assert_eq!(own, (1..=count).map(|sequence| format!("{id}/{sequence}")).collect::<Vec<_>>());
    }
    until_applied(&db, "billing", 33).await;
    assert_eq!(db.texts("SELECT consumer_name FROM outbox_subscriptions").await, ["billing"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stream_that_races_a_save_misses_nothing(db: TestDb) {
    let replica = Replica::start(&db).await;
    for id in 1..=20 {
        let subscribe = async {
            tokio::time::sleep(Duration::from_millis(id.try_into().unwrap())).await;
            let stream = opened(Tally::watch(&replica.live, id)).await;
            (stream, db.count(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_id = '{id}'")).await)
        };
        let ((mut stream, loaded), ()) = tokio::join!(subscribe, raise(&db.conn, id));
        if loaded == 0 {
            assert_eq!(next(&mut stream).await, format!("{id}/1"));
        }
        raise(&db.conn, id).await;
        while next(&mut stream).await != format!("{id}/2") {}
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollbacks_replays_and_rebuilds_do_not_appear(db: TestDb) {
    create_tables(&db).await;
    let service = Service::builder(db.connect().await);
    let replica = Replica::of(service.projection("totals", |projection| projection.table("applied").on(record))).await;
    let mut stream = replica.watch::<Envelope>().await;
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut stream).await, "1/1");
    until_applied(&db, "totals", 1).await;

    let rolled_back = transact(&db.conn, async |tx: &Tx| {
        Tally::append(tx, 2, Raised { by: 1, total: 1 }).await.unwrap();
        Err::<(), _>(anyhow::anyhow!("declined"))
    });
    rolled_back.await.unwrap_err();
    within(Replay::publish(db.conn.clone(), Selection::all(), new_transport(&db)).run()).await.unwrap();
    assert_eq!(db.rows("outbox_feed WHERE headers IS NOT NULL").await, 1);
    within(Rebuild::new("totals").run(&db.conn, AUDIT)).await.unwrap();

    raise(&db.conn, 3).await;
    assert_eq!(next(&mut stream).await, "3/1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn close_ends_waiting_and_later_streams(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut waiting = replica.watch::<TallyEvent>().await;
    assert!(waiting.next().now_or_never().is_none());
    let waiting = tokio::spawn(async move { next(&mut waiting).await });
    replica.live.close();
    assert_eq!(waiting.await.unwrap(), "end");
    assert_eq!(next(&mut replica.live.watch::<TallyEvent>()).await, "end");
    within(replica.service.stop()).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn streams_outlive_a_service_and_end_with_the_last_handle(db: TestDb) {
    let live = Live::new();
    let mut stream = live.watch::<TallyEvent>();
    assert!(stream.next().now_or_never().is_none(), "a cache must stay disabled until the start");
    let start = || Service::builder(db.conn.clone()).live(&live).start();
    for id in [1, 2] {
        let service = start().await.unwrap();
        assert!(messages(start().await.unwrap_err()).contains("already belongs to a service"));
        assert_eq!(next(&mut stream).await, "resync");
        raise(&db.conn, id).await;
        assert_eq!(next(&mut stream).await, format!("{id}/1"));
        within(service.stop()).await.unwrap();
        assert_eq!(next(&mut stream).await, "interrupted");
    }
    assert_eq!(take(&mut live.watch::<TallyEvent>(), 2).await, ["resync", "interrupted"]);
    drop(live);
    assert_eq!(next(&mut stream).await, "end");
}
