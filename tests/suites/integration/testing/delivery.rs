//! A test service delivers events within and between databases, and transcripts its steps.

use expect_test::expect;
use outbox_runtime::{
    now,
    prelude::*,
    testing::{TestError, TestService},
};
use outbox_test_support::{
    Kind,
    fixtures::{
        account::Credited,
        order::{self, Order, OrderPlaced},
        tally::{Closed, Opened, Paid, Tally},
    },
    test_service::{DAY, HOUR, deploy, service, settle},
};
use serde_json::json;
use uuid::Uuid;

use super::fixture::*;

#[databases(sqlite, postgres, mariadb)]
async fn events_emitted_by_handlers_are_delivered_too(kind: Kind) {
    let db = database(kind).await;
    // The first event precedes the first deployment, and the second precedes another.
    for id in [1, 2] {
        open(&db, id).await;
        let transcript = settle(&db, [payments(&db), accounts(&db)]).await.unwrap();
        let types: Vec<_> = transcript.events::<Envelope>().into_iter().map(|event| event.event_type).collect();
        assert_eq!(types, [Opened::TYPE, Credited::TYPE, Paid::TYPE]);
        assert_eq!(db.count("SELECT count(*) FROM tallies WHERE paid").await, id);
        assert_eq!(db.rows("outbox_pending").await, 0);
    }
    assert!(settle(&db, [payments(&db), accounts(&db)]).await.unwrap().is_empty());
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn transcript_lists_events_causes_deliveries_and_calls(kind: Kind) {
    async fn charge(_: OrderPlaced, _: Delivery, effects: Effects) -> anyhow::Result<String> {
        Ok(effects.idempotent("charge", async |key| Ok(key.to_string())).await?)
    }
    async fn bill(_: OrderPlaced, _: Delivery, outcome: EffectOutcome<String>, tx: &Tx) -> anyhow::Result<()> {
        let EffectOutcome::Completed(key) = outcome else { anyhow::bail!("the charge was omitted") };
        let mut tally = Tally::open(7, 5);
        tally.schedule_timer("expiry", now() + 30 * DAY + HOUR, Closed { total: 5 });
        tally.save(tx).await?;
        write_note(tx, key).await
    }
    let db = database(kind).await;
    db.create_table(order::Entity).await;
    let billing = consumer(&db, "billing").on_with_effects(charge, bill);
    let app = deploy(&db, [billing, accounts(&db)]).await.unwrap();
    Order::place(5).save(&db.conn).await.unwrap();
    let transcript = app.advance(31 * DAY).await.unwrap();
    expect![[r"
        event #1 order.placed (order <uuid 1>)
          billing called `charge` for #1 order.placed
          billing applied #1 order.placed
        event #2 tally.opened (tally 7), caused by #1
          accounts applied #2 tally.opened
        event #3 account.credited (account 7), caused by #2
        after 30d 1h:
        timer `expiry` of 7 is due
        event #4 tally.closed (tally 7), caused by #1"]]
    .assert_eq(&transcript.to_string());

    assert_eq!(transcript.events::<Credited>(), [Credited { cents: 5 }]);
    let consumers: Vec<_> = transcript.deliveries().into_iter().map(|delivery| delivery.consumer.as_str()).collect();
    assert_eq!(consumers, ["billing", "accounts"]);
    let placed = transcript.events::<Envelope>()[0].context.event_id;
    assert_eq!(notes(&db).await, [Uuid::new_v5(&placed, b"charge/billing").to_string()]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn services_with_their_own_databases_share_the_broker(kind: Kind) {
    let shop = database(kind).await;
    let bank = database(kind).await;
    let builder = TestService::builder()
        .service(on_broker(&shop, "payments").consumer("payments", |consumer| consumer.on(pay_tally)))
        .service(on_broker(&bank, "accounts").consumer("accounts", |consumer| consumer.on(open_account)));
    let app = builder.start().await.unwrap();
    open(&shop, 1).await;
    assert_eq!(app.settle().await.unwrap().events::<Paid>(), [Paid { total: 5 }]);
    assert_eq!((shop.rows("accounts").await, bank.rows("accounts").await), (0, 1));
    assert_eq!((shop.rows("outbox_pending").await, bank.rows("outbox_pending").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_of_the_database_transport_reads_only_its_own_feed(kind: Kind) {
    let shop = database(kind).await;
    let bank = database(kind).await;
    let [first, second] = [&shop, &bank].map(|db| service(db).consumer("audit", |audit| audit.on(note_id::<Opened>)));
    let app = TestService::builder().service(first).service(second).start().await.unwrap();
    open(&shop, 1).await;
    open(&bank, 2).await;
    app.settle().await.unwrap();
    assert_eq!([notes(&shop).await, notes(&bank).await], [["1"], ["2"]]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_from_outside_the_test_need_a_handler(kind: Kind) {
    let db = database(kind).await;
    let audit =
        on_broker(&db, "audit").consumer("audit", |audit| audit.accept_foreign_events(true).on(note_id::<Credited>));
    let app = TestService::new(audit).await.unwrap();
    for cents in [1, 2] {
        app.receive("account", 7, Credited { cents }).await.unwrap();
    }
    app.receive_envelope(Envelope::new(Credited::TYPE, 1, json!({ "cents": 3 }))).await.unwrap();
    let transcript = app.settle().await.unwrap();
    let foreign: Vec<_> = transcript.deliveries().iter().map(|delivery| delivery.event.context.is_foreign()).collect();
    assert_eq!(foreign, [false, false, true]);
    assert!(matches!(app.receive("tally", 1, Paid { total: 5 }).await, Err(TestError::Invalid(_))));
}
