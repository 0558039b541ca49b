//! Runs Debezium in Kafka Connect, set up as the guide describes, and consumes its records.

use std::{collections::BTreeMap, time::Duration};

use outbox_brokers::rdkafka::{
    Message as _,
    consumer::{Consumer as _, StreamConsumer},
    message::Headers as _,
};
use outbox_runtime::{
    Delivery, Envelope, Tx,
    admin::{self, Cleanup, CleanupError, unstable::Severity},
    aggregate::Append as _,
    testing::conformance::Broker as _,
    transact,
    transport::StartFrom,
    with_headers,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    cli::outbox_ok,
    database::server_address,
    database_server::DatabaseServer,
    fixtures::{
        self,
        ledger::{Booked, Fee},
        tally::Tally,
    },
    signal::Signal,
    wait::{eventually, within},
};
use sea_orm::{ConnectionTrait as _, DbErr, TransactionTrait as _};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    from_beginning,
    kafka::{Kafka, create_topic},
};
use crate::brokers::server::{Server, Software, free_port};

/// Starts a worker and creates the connector.
///
/// The worker keeps its own state on the shared broker, so that it keeps running while `kafka` is interrupted.
async fn start_connector(db: &TestDb, server: &DatabaseServer, kafka: &Kafka) -> Server {
    db.run("CREATE ROLE debezium LOGIN REPLICATION; GRANT SELECT ON outbox_events TO debezium").await;
    create_topic(&kafka.config(), "__debezium-heartbeat.shop_outbox", 1).await;
    let printed = outbox_ok(db, &["debezium", "config", "--topic", "outbox"]).await.stdout;
    let mut settings: BTreeMap<String, String> = serde_json::from_str(&printed).unwrap();
    let port = server.address().port().to_string();
    for (name, value) in [("hostname", "127.0.0.1"), ("port", &port), ("user", "debezium"), ("password", "secret")] {
        settings.insert(format!("database.{name}"), value.to_owned());
    }
    let brokers = vec![server_address("OUTBOX_TEST_KAFKA"), kafka.config().get("bootstrap.servers").unwrap().into()];
    let worker = Server::start_with(Software::KafkaConnect, free_port(), brokers).await;
    let request = reqwest::Client::new().put(format!("http://127.0.0.1:{}/connectors/shop-outbox/config", worker.port));
    let request = request.header("content-type", "application/json").body(serde_json::to_string(&settings).unwrap());
    let response = request.send().await.unwrap();
    assert!(response.status().is_success(), "{:?}", response.text().await);
    worker
}

/// Checks that the first `count` records have the CloudEvents headers and the key that `KafkaPublisher` would use.
async fn assert_records_are_cloud_events(kafka: &Kafka, count: usize) {
    let reader: StreamConsumer =
        kafka.config().set("group.id", "reader").set("auto.offset.reset", "earliest").create().unwrap();
    reader.subscribe(&[kafka.topic()]).unwrap();
    for _ in 0..count {
        let record = within(reader.recv()).await.unwrap();
        let header = |name| record.headers().unwrap().iter().find(|header| header.key == name).unwrap().value.unwrap();
        assert_eq!((record.key().unwrap(), header("ce_specversion")), (header("ce_sequenceid"), &b"1.0"[..]));
        assert!(header("ce_source").starts_with(b"urn:outbox:"), "{record:?}");
    }
}

/// Saves three tallies with two events each and three events of a stream.
async fn produce(db: &TestDb, first_id: i64) {
    for id in first_id..first_id + 3 {
        let save = async |tx: &Tx| {
            let mut tally = Tally::open(id, 1);
            tally.raise(2);
            tally.save(tx).await?;
            Fee::append(tx, id, Booked { cents: id }).await?;
            Ok::<_, DbErr>(())
        };
        let headers = outbox_runtime::event::Headers::from([("tenant".to_owned(), "Ünï \"1\"".to_owned())]);
        with_headers(headers, transact(&db.conn, save)).await.unwrap();
    }
}

async fn clean_up(db: &TestDb) -> Result<u64, CleanupError> {
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.map(|report| report.deleted)
}

#[stage(debezium)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_applies_every_event_through_a_restart_and_a_lost_slot() {
    const IS_STREAMING: &str = "EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')";
    let server = DatabaseServer::start(Kind::Postgres).await;
    let kafka = Kafka::private().await;
    let db = TestDb::empty_on(Kind::Postgres, server.url()).await;
    db.migrate().await;
    fixtures::create_tables(&db).await;
    outbox_ok(&db, &["debezium", "enable", "--slot", "shop_outbox"]).await;

    let (sender, mut applied) = mpsc::unbounded_channel();
    let consumer = from_beginning(TestDb::new(Kind::Postgres).await.conn, "audit")
        .start_from(StartFrom::Beginning)
        .on(async move |event: Envelope, _: Delivery, _: &Tx| Ok(sender.send(event)?));
    let status = consumer.status();
    tokio::spawn(consumer.run(kafka.source("audit").await.unwrap()));
    let mut expect_applied = async |count: usize| {
        for _ in 0..count {
            let event = timeout(Duration::from_mins(2), applied.recv()).await.unwrap().unwrap();
            let (_, stored) = admin::unstable::events::find(&db.conn, event.context.event_id).await.unwrap().unwrap();
            let context = &event.context;
            let key = event.context.ordering_key();
            assert_eq!(
                (key.producer_id, key.name, key.id),
                (&*stored.producer_id, &*stored.sequence_name, &*stored.sequence_id)
            );
            assert_eq!(
                (&context.aggregate_type, &context.aggregate_id),
                (&stored.aggregate_type, &stored.aggregate_id)
            );
            assert_eq!((context.occurred_at, &event.payload), (stored.occurred_at, &stored.payload));
            assert_eq!(serde_json::json!(context.headers), stored.headers);
        }
    };

    // The initial snapshot. Rewriting each first event moves it behind its successors.
    produce(&db, 0).await;
    db.run("UPDATE outbox_events SET payload = payload WHERE aggregate_sequence = 1").await;
    let worker = start_connector(&db, &server, &kafka).await;
    expect_applied(9).await;
    produce(&db, 10).await;
    expect_applied(9).await;

    // Cleanup waits for the connector, and keeps an old event whose transaction commits in the meantime.
    let late = db.conn.begin().await.unwrap();
    late.execute_unprepared("SELECT outbox_append('tally', 'late', 'tally.paid', 1, '{}')").await.unwrap();
    let commit_late = async {
        eventually(&db, "SELECT lease_until > now() FROM outbox_cleanup_leases").await;
        sleep(Duration::from_millis(200)).await;
        late.commit().await.unwrap();
    };
    assert_eq!(tokio::join!(clean_up(&db), commit_late).0.unwrap(), 18);
    expect_applied(1).await;
    // The slot also advances while the outbox is idle.
    assert_eq!(clean_up(&db).await.unwrap(), 1);

    // A connector that has read events without sending them is killed.
    kafka.interrupt().await.unwrap();
    produce(&db, 20).await;
    let kill = async {
        sleep(Duration::from_secs(25)).await;
        worker.kill().await;
    };
    assert!(matches!(tokio::join!(clean_up(&db), kill).0, Err(CleanupError::Paused { .. })));
    produce(&db, 30).await;
    kafka.restore().await.unwrap();
    worker.restart().await;
    expect_applied(18).await;

    // The slot is lost, and the new snapshot has been read but not sent.
    worker.kill().await;
    eventually(&db, "SELECT NOT active FROM pg_replication_slots").await;
    produce(&db, 40).await;
    db.run("SELECT pg_drop_replication_slot('shop_outbox')").await;
    assert!(clean_up(&db).await.unwrap_err().to_string().contains("missing or lost"));
    kafka.nodes()[0].signal(Signal::STOP);
    worker.restart().await;
    eventually(&db, IS_STREAMING).await;
    let resume = async {
        sleep(Duration::from_secs(25)).await;
        assert_eq!(db.count("SELECT count(*) FROM outbox_events").await, 27);
        kafka.nodes()[0].signal(Signal::CONT);
    };
    assert_eq!(tokio::join!(clean_up(&db), resume).0.unwrap(), 27);
    let last = within(status.clone().wait_for(|status| status.applied == 46)).await.map(|status| *status).unwrap();
    // No event arrived early, and the snapshot repeated the events that were still in the log.
    assert!(last.parked == 0 && last.duplicates >= 18, "{last:?}");
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending").await, 0);
    assert_records_are_cloud_events(&kafka, 46 + 18).await;
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(findings.iter().all(|finding| finding.severity < Severity::Warning), "{findings:#?}");
}
