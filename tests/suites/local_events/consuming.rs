//! Consumers of the feed and of a broker.

use outbox_runtime::{
    ServiceBuilder, admin,
    prelude::*,
    testing::{LocalTransport, TestService, Transcript},
};
use outbox_test_support::{TestDb, test_service::service};

use crate::fixture::{Paid, ResetRequested, SECRET, paid, record_paid_as_local, reset, save};

fn broker() -> LocalTransport {
    LocalTransport::new(["finance"]).unwrap()
}

/// Returns a service with `mailer` on the feed, and `finance` on the broker.
fn both_routes(db: &TestDb, finance: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> ServiceBuilder {
    let finance = finance(Consumer::builder(db.conn.clone(), "finance"));
    mailer(db).publish_to(broker()).add_consumer(finance, broker().source("finance").unwrap())
}

fn mailer(db: &TestDb) -> ServiceBuilder {
    service(db).consumer("mailer", |consumer| {
        consumer.on(async |event: ResetRequested, _: Delivery, _: &Tx| {
            assert_eq!(event.token, SECRET);
            Ok(())
        })
    })
}

fn handled(transcript: &Transcript, consumer: &str) -> Vec<String> {
    let deliveries = transcript.deliveries().into_iter().filter(|delivery| delivery.consumer == consumer);
    deliveries.map(|delivery| delivery.event.event_type.clone()).collect()
}

async fn reset_and_pay(db: &TestDb, service: ServiceBuilder) -> Transcript {
    let app = TestService::new(service).await.unwrap();
    save(db, reset()).await;
    save(db, paid()).await;
    app.settle().await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn feed_delivers_the_event_and_a_consumer_of_the_broker_passes_its_marker(db: TestDb) {
    let service = both_routes(&db, |finance| {
        finance.park_unknown_types(true).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()))
    });
    let transcript = reset_and_pay(&db, service).await;
    assert_eq!(transcript.events::<ResetRequested>().len(), 1);
    assert_eq!(handled(&transcript, "mailer"), [ResetRequested::TYPE]);
    assert_eq!(handled(&transcript, "finance"), [Paid::TYPE]);
    assert_eq!(
        db.rows("outbox_consumer_processed WHERE consumer_name = 'finance' AND unhandled_type IS NULL").await,
        2
    );
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_of_the_broker_catches_up_on_markers(db: TestDb) {
    reset_and_pay(&db, mailer(&db)).await;
    let service = both_routes(&db, |finance| {
        finance.outbox(db.conn.clone()).start_from(StartFrom::Beginning).on(
            async |event: Envelope, _: Delivery, _: &Tx| {
                assert_eq!(event.event_type, Paid::TYPE);
                Ok(())
            },
        )
    });
    TestService::new(service).await.unwrap().settle().await.unwrap();
    assert_eq!(db.rows("outbox_consumer_processed WHERE consumer_name = 'finance'").await, 2);
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_of_the_broker_cannot_handle_a_local_type(db: TestDb) {
    record_paid_as_local(&db).await;
    let linked = both_routes(&db, |finance| finance.on(async |_: ResetRequested, _: Delivery, _: &Tx| Ok(())));
    let recorded = both_routes(&db, |finance| finance.on(async |_: Paid, _: Delivery, _: &Tx| Ok(())));
    for service in [linked, recorded] {
        let error = service.start().await.unwrap_err();
        assert!(format!("{error:?}").contains("cannot handle the local event type"), "{error:?}");
    }
}

#[databases(sqlite)]
async fn check_of_stored_events_includes_local_ones(db: TestDb) {
    save(&db, reset()).await;
    let report = admin::check_events(&db.conn, |_, _| {}).await.unwrap();
    assert!(format!("{report:?}").contains(ResetRequested::TYPE), "{report:?}");
}
