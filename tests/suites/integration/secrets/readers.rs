//! Readers that never receive a secret, even while the log has it.

use anyhow::Result;
use outbox_runtime::{
    consumer::{ExternalIndex, Index, IndexWrite},
    prelude::*,
    testing::TestService,
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    test_service::{deploy, service, settle},
};
use sea_orm::DatabaseConnection;

use super::{Invitation, InvitationEvent, Invited, Mail, ONLY_IN_LOG, Seen, Server, TOKEN, consumer, copies, invite};

impl ExternalIndex for Seen {
    type Event = Invited;
    type Id = i64;
    type Document = String;

    async fn affected(&self, event: Invited, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        self.add(&event.url, delivery);
        Ok(Vec::new())
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn ids(&self, _: Option<i64>, _: u64, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn load(&self, _: &[i64], _: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        Ok(Vec::new())
    }

    async fn send(&self, _: Vec<IndexWrite<i64, String>>) -> Result<()> {
        Ok(())
    }
}

fn projection(db: &TestDb, seen: &Seen, version: u32) -> ConsumerBuilder {
    let seen = seen.clone();
    let projection = Projection::builder(db.conn.clone(), "list").outbox(db.conn.clone()).version(version);
    let projection =
        projection.stores_no_personal_data().unmanaged_tables().allow_incomplete_rebuild().reset(async |_: &Tx| Ok(()));
    let handler = async move |event: Invited, delivery: Delivery, _: &Tx| {
        seen.add(&event.url, &delivery);
        Ok(())
    };
    projection.on(handler).into()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn read_models_and_handlers_of_every_type_get_the_empty_value(db: TestDb) {
    let seen = Seen::default();
    let own = seen.clone();
    let audit = consumer(&db, "audit").on(async move |event: Envelope, delivery: Delivery, _: &Tx| {
        own.add(event.payload["url"].as_str().unwrap(), &delivery);
        Ok(())
    });
    let index = Index::builder(db.conn.clone(), "search", seen.clone()).into();
    let app = deploy(&db, [projection(&db, &seen, 1), index, audit]).await.unwrap();
    app.settle().await.unwrap();
    invite(&db, 1).await;
    app.settle().await.unwrap();
    let empty = (String::new(), true);
    assert_eq!(seen.take(), vec![empty.clone(); 3]);
    // None of them counts as the consumer that it waits for.
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    drop(app);

    // A rebuild gets the same, before and after the log is cleared.
    for version in [2, 3] {
        settle(&db, [projection(&db, &seen, version), Mail::default().consumer(&db, "mail")]).await.unwrap();
        assert_eq!(seen.take(), std::slice::from_ref(&empty));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_and_reveal_show_the_empty_value(db: TestDb) {
    let id = invite(&db, 1).await.to_string();
    let mut entries = Invitation::history(&db.conn, 1, None, 10).await.unwrap().entries;
    let InvitationEvent::Invited(event) = entries.remove(0).event.unwrap() else { panic!("wrong type") };
    assert_eq!(event, Invited { guest: "Ada".into(), url: String::new() });
    let assert_hidden = async |args: &[&str]| {
        for format in [&["--reveal"][..], &["--reveal", "--json"]] {
            let shown = outbox_ok(&db, &[args, format].concat()).await.stdout;
            assert!(shown.contains("Ada") && !shown.contains(TOKEN), "{shown}");
        }
    };
    assert_hidden(&["events", "show", &id]).await;
    assert_eq!(copies(&db).await, ONLY_IN_LOG);

    let mail = Mail::default();
    mail.set(Server::Echoing);
    deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap().expect_problem("mail").settle().await.unwrap();
    assert_hidden(&["parked", "show", &id, "--consumer", "mail"]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_of_every_type_gets_the_empty_value_beside_one_that_names_it(db: TestDb) {
    let mail = Mail::default();
    let audit = async |event: Envelope, _: Delivery, _: &Tx| {
        anyhow::ensure!(event.payload["url"] == "", "received the secret");
        Ok(())
    };
    invite(&db, 1).await;
    settle(&db, [mail.consumer(&db, "mail").on(audit)]).await.unwrap();
    assert_eq!(mail.sent(), [super::url(1)]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn live_stream_gets_the_empty_value(db: TestDb) {
    let live = Live::new();
    let app = TestService::new(service(&db).live(&live)).await.unwrap();
    let mut stream = live.watch::<Invited>();
    assert!(matches!(stream.next().await, Some(Watched::Resync)));
    invite(&db, 1).await;
    app.settle().await.unwrap();
    let Some(Watched::Event(event, delivery)) = stream.next().await else { panic!("expected an event") };
    assert_eq!((event.url.as_str(), delivery.is_secret_cleared()), ("", true));
    assert_eq!(delivery.envelope().payload["url"], "");
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    drop(app);

    // The subscription of the streams is not waited for.
    settle(&db, [Mail::default().consumer(&db, "mail")]).await.unwrap();
    assert_eq!(copies(&db).await, super::NOWHERE);
}
