//! The cost of streams, in statements and memory.

use futures_util::FutureExt as _;
use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    database_transport::{create_tables, record, until_applied},
    fixtures::tally::{Tally, TallyEvent},
};

use super::replica::{Replica, next, opened, raise, save};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "live_note.written", version = 1)]
pub struct Written {
    text: String,
}

#[aggregate(name = "live_note", key = i64, events(Written))]
pub struct Note;

async fn write(db: &TestDb, id: i64, bytes: usize) {
    save::<Note, _>(db, id, Written { text: "x".repeat(bytes) }).await;
}

/// Returns whether a statement reads the events of a page.
fn reads_events(sql: &str) -> bool {
    sql.contains("outbox_repairs")
}

/// The reader's other statements are polls, whose number depends on the elapsed time.
#[databases(sqlite, postgres, mariadb)]
async fn ten_thousand_streams_send_as_many_statements_as_one(db: TestDb) {
    const EVENTS: usize = 5;
    let (pool, statements) = db.connect_recording().await;
    let replica = Replica::of(Service::builder(pool)).await;
    let mut counts = Vec::new();
    for (id, count) in [(1, 1), (2, 10_000)] {
        statements.try_iter().for_each(drop);
        let started = std::time::Instant::now();
        let mut streams = Vec::new();
        for index in 0..count {
            let stream = if index % 2 == 0 { Tally::watch(&replica.live, id) } else { replica.live.watch() };
            streams.push(opened(stream).await);
        }
        for sequence in 1..=EVENTS {
            raise(&db.conn, id).await;
            for stream in &mut streams {
                assert_eq!(next(stream).await, format!("{id}/{sequence}"));
            }
        }
        drop(streams);
        let (reads, polls): (Vec<_>, Vec<_>) = statements.try_iter().partition(|one| reads_events(&one.sql));
        // The polls after an event back off, and a poll that finds one takes up to six statements.
        let limit = 40 * EVENTS + 10 * usize::try_from(started.elapsed().as_secs() + 2).unwrap();
        assert!(polls.len() <= limit, "{} polls with {count} streams", polls.len());
        counts.push(reads.len());
    }
    assert_eq!(counts, [EVENTS, EVENTS]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_without_streams_reads_no_events(db: TestDb) {
    let (pool, statements) = db.connect_recording().await;
    let replica = Replica::of(Service::builder(pool)).await;
    // The startup checks name every table.
    statements.try_iter().for_each(drop);
    raise(&db.conn, 1).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    replica.service.stop().await.unwrap();
    assert!(!statements.try_iter().any(|one| reads_events(&one.sql)));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stalled_stream_loses_its_backlog_and_delays_nothing(db: TestDb) {
    create_tables(&db).await;
    let service = Service::builder(db.connect().await).consumer("billing", |consumer| consumer.on(record));
    let replica = Replica::of(service).await;
    let (mut stalled, mut reading) = (replica.watch::<Written>().await, replica.watch::<Written>().await);
    let mut idle = opened(Note::watch(&replica.live, 2)).await;
    for sequence in 1..=20 {
        write(&db, 1, 1_000_000).await;
        assert_eq!(next(&mut reading).await, format!("1/{sequence}"));
    }
    raise(&db.conn, 1).await;
    until_applied(&db, "billing", 1).await;

    assert_eq!(next(&mut stalled).await, "resync");
    assert!(stalled.next().now_or_never().is_none());
    write(&db, 2, 1).await;
    assert_eq!([next(&mut stalled).await, next(&mut idle).await], ["2/1", "2/1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_that_the_feed_does_not_load_resyncs(db: TestDb) {
    let replica = Replica::start(&db).await;
    let (mut notes, mut tallies) = (replica.watch::<Written>().await, replica.watch::<TallyEvent>().await);
    write(&db, 1, 2 << 20).await;
    assert_eq!([next(&mut notes).await, next(&mut tallies).await], ["resync", "resync"]);
    write(&db, 1, 1).await;
    assert_eq!(next(&mut notes).await, "1/2");
}
