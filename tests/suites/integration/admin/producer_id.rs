//! Showing and setting the producer ID.

use std::process::ExitCode;

use outbox_runtime::{
    admin::{
        self, AdminError,
        unstable::{producer_id, set_producer_id},
    },
    aggregate::NotCancelSafe,
};
use outbox_test_support::{
    TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::shop::raise,
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::fast_relay,
};
use sea_orm::TransactionTrait as _;

const LOGGED_IDS: &str = "SELECT DISTINCT producer_id FROM outbox_events ORDER BY producer_id";

#[databases(sqlite, postgres, mariadb)]
async fn each_outbox_gets_its_own_id(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    let id = producer_id(&db.conn).await.unwrap();
    assert!(id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{id}");
    assert_ne!(id, producer_id(&other.conn).await.unwrap());
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn id_is_published_and_stays_with_its_sequence(db: TestDb) {
    fixtures::create_tables(&db).await;
    for id in ["", "a/b", "a b", "é", &"a".repeat(65)] {
        assert_error!(set_producer_id(&db.conn, id).await, Err(AdminError::Invalid), "invalid producer ID");
    }
    tokio::try_join!(set_producer_id(&db.conn, "shop"), set_producer_id(&db.conn, "shop")).unwrap();
    let saved = Order::place(1).save(&db.conn).await.unwrap();
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(1).await;
    relay.stop().await.unwrap();
    assert_eq!(recorder.log()[0].context.ordering_key().to_string(), format!("shop/order/{}", saved.aggregate_id));
    let (_, stored) = admin::unstable::events::find(&db.conn, saved.events[0].event_id).await.unwrap().unwrap();
    let key = [stored.producer_id, stored.sequence_name, stored.sequence_id];
    assert_eq!(key, ["shop", "order", saved.aggregate_id.as_str()]);

    // Consumers keep their positions after the log has been cleaned up.
    db.run("DELETE FROM outbox_events").await;
    set_producer_id(&db.conn, "shop").await.unwrap();
    set_producer_id(&db.conn, "store").await.unwrap();
    raise(&db.conn, saved.id, 1).await;
    assert_eq!(db.texts(LOGGED_IDS).await, ["shop"]);
    Order::place(1).save(&db.conn).await.unwrap();
    assert_eq!(db.texts(LOGGED_IDS).await, ["shop", "store"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn change_during_first_save_does_not_split_its_sequence(db: TestDb) {
    fixtures::create_tables(&db).await;
    let other = db.connect().await;
    let previous = producer_id(&db.conn).await.unwrap();
    let txn = db.conn.begin().await.unwrap();
    let saved = Order::place(1).save(&NotCancelSafe(&txn)).await.unwrap();
    let commit = async {
        // Give a change that does not wait the time to finish.
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        txn.commit().await.unwrap();
    };
    let (result, ()) = tokio::join!(set_producer_id(&other, "shop"), commit);
    result.unwrap();
    raise(&db.conn, saved.id, 1).await;
    assert_eq!(db.texts(LOGGED_IDS).await, [previous]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn command_line_shows_and_sets_id(db: TestDb) {
    fixtures::create_tables(&db).await;
    assert_eq!(outbox(&db, &["producer-id", "--set", "a/b"]).await.code, ExitCode::from(2));
    outbox_ok(&db, &["producer-id", "--set", "shop"]).await;
    Order::place(1).save(&db.conn).await.unwrap();
    assert_eq!(outbox_ok(&db, &["producer-id"]).await.stdout, "shop\n");
    assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["producer_id"], "shop");
}
