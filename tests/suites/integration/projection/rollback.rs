//! A release that meets the events of a newer, `compatible` version after a rollback.

use outbox_runtime::{
    admin::{
        ConsumerProgress, RebuildError, erasure,
        repair::{Audit, Reason},
    },
    prelude::*,
};
use outbox_test_support::{
    Failed, TestDb,
    consumer::make_ledger,
    projection::{
        catch_up,
        journal::{applied, record, without_handlers},
        rebuild, start, until_progress,
    },
    wait::within,
};
use serde_json::{Value, json};

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub enum Carrier {
    Post,
    Courier,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "pallet.sent", version = 1, redact(recipient))]
pub struct PalletSent {
    pub carrier: Carrier,
    pub recipient: String,
}

#[aggregate(name = "pallet", key = i64, events(PalletSent))]
pub struct Pallet;

async fn send(db: &TestDb, id: i64) {
    let append = async |tx: &Tx| {
        Pallet::append(tx, id, PalletSent { carrier: Carrier::Post, recipient: "Ada".into() }).await?;
        Ok::<_, Failed>(())
    };
    transact(&db.conn, append).await.unwrap();
}

/// Stores an event as the newer release would.
async fn send_version_2(db: &TestDb, id: i64, payload: &Value) {
    send(db, id).await;
    let headers = json!({ "compatibleversion": "1" });
    db.run(&format!(
        "UPDATE outbox_events SET schema_version = 2, headers = '{headers}', payload = '{payload}' \
         WHERE aggregate_id = '{id}'"
    ))
    .await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_waits_only_at_a_new_variant(db: TestDb) {
    make_ledger(&db.conn).await;
    let projection = || without_handlers(&db).on(record::<PalletSent>);
    send_version_2(&db, 1, &json!({ "carrier": "Courier", "recipient": "Ada" })).await;
    for id in 2..=11 {
        send(&db, id).await;
    }
    catch_up(&db, projection()).await;
    assert_eq!(applied(&db).await, "1 2 3 4 5 6 7 8 9 10 11");

    send_version_2(&db, 12, &json!({ "carrier": "Drone", "recipient": "Ada" })).await;
    let instance = start(&db, projection()).await;
    until_progress(&db, |now| matches!(now, ConsumerProgress::Halted { reason: Reason::NewerVersion, .. })).await;
    within(instance.stop()).await.unwrap();
    assert_eq!(db.rows("ledger").await, 11);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_is_refused_if_it_would_halt_at_a_newer_version(db: TestDb) {
    make_ledger(&db.conn).await;
    let projection = || without_handlers(&db).on(record::<PalletSent>);
    for id in 1..=3 {
        send_version_2(&db, id, &json!({ "carrier": "Courier", "recipient": "Ada" })).await;
    }
    catch_up(&db, projection()).await;
    rebuild(&db, projection()).await.unwrap();

    // The newer release has applied an event with a new variant, or of an incompatible version.
    for (carrier, headers) in [("Drone", json!({ "compatibleversion": "1" })), ("Post", json!({}))] {
        let payload = json!({ "carrier": carrier, "recipient": "Ada" });
        db.run(&format!(
            "UPDATE outbox_events SET headers = '{headers}', payload = '{payload}' WHERE aggregate_id = '2'"
        ))
        .await;
        let error = rebuild(&db, projection()).await.unwrap_err();
        assert!(matches!(&error, RebuildError::Refused(text) if text.contains("2 of `pallet.sent`")), "{error:?}");
        assert_eq!(applied(&db).await, "1 2 3");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_a_version_protects_an_added_field_from_an_older_erasure(db: TestDb) {
    let payload = json!({ "carrier": "Post", "recipient": "Ada", "grams": 500 });
    send_version_2(&db, 1, &payload).await;
    let erase =
        || erasure::erase(&db.conn, "pallet", "1", Audit::new("ada", "requested"), erasure::EraseOptions::default());
    let error = erase().await.unwrap_err();
    assert!(format!("{error:?}").contains("version is unknown"), "{error:?}");
    assert_eq!(db.log().await[0].payload, payload);

    db.run("UPDATE outbox_events SET schema_version = 1, headers = '{}'").await;
    erase().await.unwrap();
    assert_eq!(db.log().await[0].payload, json!({ "carrier": "Post", "recipient": "", "grams": null }));
}
