//! Repairs of the outbox apply only to the relay, and erasures to both sides.

use outbox_runtime::{
    Delivery, Payload as _, Tx,
    admin::repair::Change,
    aggregate::{Append as _, NotCancelSafe},
    consumer::ProjectionBuilder,
    event::{Erased, SKIPPED_EVENT},
};
use outbox_test_support::{
    TestDb,
    consumer::make_ledger,
    database_transport::{enable_fanout, publish_all, publish_to_feed, until_read},
    projection::{
        catch_up,
        journal::{applied, without_handlers},
        rebuild, start,
    },
    replace,
};
use sea_orm::ConnectionTrait as _;

use super::fixture::*;
use crate::projection::repairs::{Housed, Renter, erase};

/// A payload of this size is loaded by a second query.
const LARGE: usize = 70_000;

fn housed(street: &str, padding: usize) -> Housed {
    Housed { street: format!("{street}{}", " ".repeat(padding)) }
}

async fn house(db: &TestDb, id: i64, event: Housed) {
    let tx = db.begin().await;
    Renter::append(&NotCancelSafe(&tx), id, event).await.unwrap();
    tx.commit().await.unwrap();
}

fn streets(db: &TestDb) -> ProjectionBuilder {
    without_handlers(db).on(async |event: Housed, _: Delivery, tx: &Tx| {
        let street = event.street.trim_end();
        let sql = format!("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('', '{street}', 0, 0)");
        tx.execute_unprepared(&sql).await?;
        Ok(())
    })
}

/// Saves an event, and publishes a skip marker or the `replacement` instead.
async fn publish_repaired(db: &TestDb, id: i64, original: Housed, replacement: Option<Housed>) {
    house(db, id, original).await;
    quarantine(db, id).await;
    repair_for_relay(db, id, replacement.as_ref().map_or(Change::Skip, replace)).await;
    let broker = Broker::new(State::Up);
    publish_all(db, broker.clone()).await;
    let published = broker.recorder.log().remove(0);
    match replacement {
        Some(event) => assert_eq!(published.payload["street"], event.street),
        None => assert_eq!(published.event_type, SKIPPED_EVENT),
    }
}

async fn assert_reads_originals(db: &TestDb, original: usize, replacement: usize) {
    make_ledger(&db.conn).await;
    // These precede the feed, so a catch-up reads them by time.
    publish_repaired(db, 1, housed("Ash", original), None).await;
    publish_repaired(db, 2, housed("Birch", original), Some(housed("Maple", replacement))).await;
    enable_fanout(db).await;
    catch_up(db, streets(db)).await;
    assert_eq!(applied(db).await, "Ash Birch");

    // The projection is stopped, so it reads these after their repairs.
    publish_repaired(db, 3, housed("Cedar", original), None).await;
    publish_repaired(db, 4, housed("Elm", original), Some(housed("Maple", replacement))).await;
    let instance = start(db, streets(db)).await;
    assert_applies(db, "Ash Birch Cedar Elm").await;
    instance.stop().await.unwrap();
    rebuild(db, streets(db)).await.unwrap();
    assert_eq!(applied(db).await, "Ash Birch Cedar Elm");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn readers_get_the_originals_of_skipped_and_replaced_events(db: TestDb) {
    assert_reads_originals(&db, 0, 0).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn readers_get_large_originals(db: TestDb) {
    assert_reads_originals(&db, LARGE, 0).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn readers_ignore_large_replacements(db: TestDb) {
    assert_reads_originals(&db, 0, LARGE).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_applies_to_both_sides(db: TestDb) {
    make_ledger(&db.conn).await;
    enable_fanout(&db).await;
    catch_up(&db, streets(&db)).await;
    house(&db, 1, housed("s3cr3t original", 0)).await;
    quarantine(&db, 1).await;
    repair_for_relay(&db, 1, replace(&housed("s3cr3t replacement", 0))).await;
    house(&db, 2, housed("s3cr3t", 0)).await;
    house(&db, 3, housed("Cedar", 0)).await;
    publish_to_feed(&db).await;
    erase(&db, "1").await;
    erase(&db, "2").await;

    let broker = Broker::new(State::Up);
    publish_all(&db, broker.clone()).await;
    let published = broker.recorder.log();
    assert!(published.iter().all(|event| !event.payload.to_string().contains("s3cr3t")), "{published:?}");
    for id in ["1", "2"] {
        assert!(published.iter().any(|event| event.context.aggregate_id == id && event.event_type == Erased::TYPE));
    }

    let instance = start(&db, streets(&db)).await;
    until_read(&db).await;
    instance.stop().await.unwrap();
    assert_eq!((db.rows("ledger").await, feed_length(&db).await), (3, 5));
    let live = applied(&db).await;
    assert!(live.ends_with("Cedar") && !live.contains("s3cr3t"), "{live}");
    rebuild(&db, streets(&db)).await.unwrap();
    assert_eq!(applied(&db).await, live);
}
