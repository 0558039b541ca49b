//! Showing and setting the producer ID.

use std::process::ExitCode;

use outbox_runtime::{
    admin::{self, AdminError, producer_id, set_producer_id},
    aggregate::NotCancelSafe,
};
use sea_orm::{ConnectionTrait as _, IsolationLevel, TransactionTrait as _};

use crate::{
    cli::outbox::{outbox, outbox_ok},
    fixtures,
    fixtures::order::Order,
    relay::fast_relay,
    support::{Kind, TestDb, each_database, publisher::Recorder},
};

const LOGGED_IDS: &str = "SELECT DISTINCT producer_id FROM outbox_events";

each_database! {
    async fn each_outbox_gets_its_own_id(db: TestDb) {
        let other = TestDb::new(db.kind).await;
        let id = producer_id(&db.conn).await.unwrap();
        assert!(id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{id}");
        assert_ne!(id, producer_id(&other.conn).await.unwrap());
    }
}

each_database! {
    async fn id_is_published_and_cannot_change_after_first_event(db: TestDb) {
        fixtures::create_tables(&db).await;
        for id in ["", "a/b", "a b", "é", &"a".repeat(65)] {
            assert!(matches!(set_producer_id(&db.conn, id).await, Err(AdminError::InvalidProducerId(_))), "{id}");
        }
        tokio::try_join!(set_producer_id(&db.conn, "shop"), set_producer_id(&db.conn, "shop")).unwrap();
        let saved = Order::place(1).save(&db.conn).await.unwrap();
        let recorder = Recorder::new();
        let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
        recorder.wait_for(1).await;
        relay.stop().await.unwrap();
        assert_eq!(recorder.log()[0].context.ordering_key().to_string(), format!("shop/order/{}", saved.aggregate_id));
        let (_, stored) = admin::events::find(&db.conn, saved.events[0].event_id).await.unwrap().unwrap();
        let key = [stored.producer_id, stored.sequence_name, stored.sequence_id];
        assert_eq!(key, ["shop", "order", saved.aggregate_id.as_str()]);

        // Consumers keep their positions after the log has been cleaned up.
        db.run("DELETE FROM outbox_events").await;
        set_producer_id(&db.conn, "shop").await.unwrap();
        let error = set_producer_id(&db.conn, "store").await.unwrap_err();
        assert!(matches!(&error, AdminError::ProducerIdInUse { current, .. } if current == "shop"), "{error}");
    }
}

each_database! {
    async fn uncommitted_first_save_prevents_change(db: TestDb) {
        fixtures::create_tables(&db).await;
        let (other, statements) = db.connect_recording().await;
        let txn = db.conn.begin().await.unwrap();
        Order::place(1).save(&NotCancelSafe(&txn)).await.unwrap();
        let commit_after_unlocked_check = async {
            while !statements.try_iter().any(|statement| statement.sql.contains("outbox_sequences")) {
                tokio::task::yield_now().await;
            }
            // Give a change that does not wait the time to finish.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            txn.commit().await.unwrap();
        };
        let (result, ()) = tokio::join!(set_producer_id(&other, "shop"), commit_after_unlocked_check);
        assert!(matches!(result, Err(AdminError::ProducerIdInUse { .. })), "{result:?}");
        assert_eq!(db.texts(LOGGED_IDS).await, [producer_id(&db.conn).await.unwrap()]);
    }
}

each_database! {
    async fn save_with_older_snapshot_never_uses_previous_id(db: TestDb) {
        fixtures::create_tables(&db).await;
        let other = db.connect().await;
        let levels = [IsolationLevel::ReadCommitted, IsolationLevel::RepeatableRead, IsolationLevel::Serializable];
        for (level, id) in levels.into_iter().zip(["first", "second", "third"]) {
            let txn = db.conn.begin_with_config((db.kind != Kind::Sqlite).then_some(level), None).await.unwrap();
            txn.execute_unprepared("SELECT count(*) FROM orders").await.unwrap();
            set_producer_id(&other, id).await.unwrap();
            let is_saved = Order::place(1).save(&NotCancelSafe(&txn)).await.is_ok();
            if is_saved {
                txn.commit().await.unwrap();
            } else {
                drop(txn);
                Order::place(1).save(&db.conn).await.unwrap();
            }
            assert_eq!(db.texts(LOGGED_IDS).await, [id]);
            for table in ["outbox_pending", "outbox_events", "outbox_sequences"] {
                db.run(&format!("DELETE FROM {table}")).await;
            }
        }
    }
}

each_database! {
    async fn command_line_shows_and_sets_id(db: TestDb) {
        fixtures::create_tables(&db).await;
        assert_eq!(outbox(&db, &["producer-id", "--set", "a/b"]).await.code, ExitCode::from(2));
        outbox_ok(&db, &["producer-id", "--set", "shop"]).await;
        Order::place(1).save(&db.conn).await.unwrap();
        assert_eq!(outbox(&db, &["producer-id", "--set", "store"]).await.code, ExitCode::FAILURE);
        assert_eq!(outbox_ok(&db, &["producer-id"]).await.stdout, "shop\n");
        assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["producer_id"], "shop");
    }
}
