//! Runs Debezium with the configuration that the CLI prints, and consumes its records from Kafka.
#![allow(clippy::print_stderr, reason = "shows the connector's log if the test fails")]

use std::{collections::BTreeMap, fmt::Write as _, fs, process::Stdio, time::Duration};

use outbox_brokers::rdkafka::{
    message::{Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord},
};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    admin::{self, Cleanup, CleanupError, Severity},
    aggregate::{Append as _, TxPolicy},
    testing::conformance::Broker as _,
    transact, with_headers,
};
use sea_orm::{ConnectionTrait as _, DbErr, TransactionTrait as _};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, Command},
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use super::kafka::Kafka;
use crate::{
    cli::outbox::outbox_ok,
    consumer::fixture::within,
    fixtures::{
        self,
        ledger::{Booked, Fee},
        tally::Tally,
    },
    notify::cdc::eventually,
    support::{ConsumerBuilderExt as _, Kind, TestDb, database::server_address, database_server::DatabaseServer},
};

struct Connector {
    directory: TempDir,
    producer: FutureProducer,
    is_paused: watch::Sender<bool>,
}

impl Connector {
    async fn configure(db: &TestDb, server: &DatabaseServer, kafka: &Kafka) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let printed = outbox_ok(db, &["debezium", "config"]).await.stdout;
        let mut settings: BTreeMap<String, String> = serde_json::from_str(&printed).unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        let worker = [
            ("name", "outbox"),
            ("database.hostname", "127.0.0.1"),
            ("database.port", &server.address().port().to_string()),
            ("database.user", "postgres"),
            ("offset.storage.file.filename", &path("offsets")),
            ("offset.flush.interval.ms", "500"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        settings.extend(worker);
        let mut properties = String::new();
        for (name, value) in settings {
            writeln!(properties, "{name}={}", value.replace('\\', "\\\\")).unwrap();
        }
        fs::write(path("properties"), properties).unwrap();
        Self { directory, producer: kafka.config().create().unwrap(), is_paused: watch::Sender::new(false) }
    }

    fn start(&self) -> Child {
        let mut child = Command::new("java")
            .args(["-Dfile.encoding=UTF-8", "-cp", &format!("{}/*", server_address("OUTBOX_TEST_DEBEZIUM"))])
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/integration/brokers/Debezium.java"))
            .arg(self.directory.path().join("properties"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let (mut stdin, mut lines) =
            (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()).lines());
        let (producer, mut is_paused) = (self.producer.clone(), self.is_paused.subscribe());
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                let Ok(record) = serde_json::from_str::<Record>(&line) else {
                    eprintln!("{line}");
                    continue;
                };
                is_paused.wait_for(|is_paused| !is_paused).await.unwrap();
                record.send(&producer).await;
                // The connector may have been killed.
                let _ = stdin.write_all(b"\n").await;
            }
        });
        child
    }

    /// While paused, the connector reads events but neither sends nor confirms them.
    fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }
}

#[derive(Debug, serde::Deserialize)]
struct Record {
    topic: String,
    key: String,
    value: String,
    headers: BTreeMap<String, String>,
}

impl Record {
    /// Sends an event after checking that it has the CloudEvents headers and the key that `KafkaPublisher` would use.
    async fn send(&self, producer: &FutureProducer) {
        if self.topic.starts_with("__debezium-heartbeat") {
            return;
        }
        assert_eq!((&self.key, &*self.headers["ce_specversion"]), (&self.headers["ce_sequenceid"], "1.0"));
        assert!(self.headers["ce_source"].starts_with("urn:outbox:"), "{self:?}");
        let add = |headers: OwnedHeaders, (key, value): (&String, &String)| {
            headers.insert(Header { key, value: Some(value) })
        };
        let record = FutureRecord::to(&self.topic).key(&self.key).payload(&self.value);
        producer.send(record.headers(self.headers.iter().fold(OwnedHeaders::new(), add)), None).await.unwrap();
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
        with_headers(headers, transact(&db.conn, TxPolicy::default(), save)).await.unwrap();
    }
}

async fn clean_up(db: &TestDb) -> Result<u64, CleanupError> {
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.map(|report| report.deleted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Debezium; run `tests/run debezium`"]
async fn consumer_applies_every_event_through_a_restart_and_a_lost_slot() {
    const IS_STREAMING: &str = "EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')";
    let (server, kafka) = (DatabaseServer::start(Kind::Postgres).await, Kafka::mock().await);
    let db = TestDb::empty_on(Kind::Postgres, server.url()).await;
    db.migrate().await;
    fixtures::create_tables(&db).await;
    outbox_ok(&db, &["debezium", "enable"]).await;
    let connector = Connector::configure(&db, &server, &kafka).await;

    let (sender, mut applied) = mpsc::unbounded_channel();
    let consumer = Consumer::builder(TestDb::new(Kind::Postgres).await.conn, "audit")
        .on(async move |event: Envelope, _: Delivery, _: &Tx| Ok(sender.send(event)?));
    let status = consumer.status();
    tokio::spawn(consumer.run(kafka.source("audit").await.unwrap()));
    let mut expect_applied = async |count: usize| {
        for _ in 0..count {
            let event = timeout(Duration::from_mins(2), applied.recv()).await.unwrap().unwrap();
            let (_, stored) = admin::events::find(&db.conn, event.context.event_id).await.unwrap().unwrap();
            let (context, key) = (&event.context, event.context.ordering_key());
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
    let mut running = connector.start();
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
    connector.set_paused(true);
    produce(&db, 20).await;
    let kill = async {
        sleep(Duration::from_secs(25)).await;
        running.kill().await.unwrap();
    };
    assert!(matches!(tokio::join!(clean_up(&db), kill).0, Err(CleanupError::Paused { .. })));
    produce(&db, 30).await;
    connector.set_paused(false);
    running = connector.start();
    expect_applied(18).await;

    // The slot is lost, and the new snapshot has been read but not sent.
    running.kill().await.unwrap();
    eventually(&db, "SELECT NOT active FROM pg_replication_slots").await;
    produce(&db, 40).await;
    db.run("SELECT pg_drop_replication_slot('outbox_debezium')").await;
    assert!(clean_up(&db).await.unwrap_err().to_string().contains("missing or lost"));
    connector.set_paused(true);
    let _running = connector.start();
    eventually(&db, IS_STREAMING).await;
    let resume = async {
        sleep(Duration::from_secs(25)).await;
        assert_eq!(db.count("SELECT count(*) FROM outbox_events").await, 27);
        connector.set_paused(false);
    };
    assert_eq!(tokio::join!(clean_up(&db), resume).0.unwrap(), 27);
    let last = within(status.clone().wait_for(|status| status.applied == 46)).await.map(|status| *status).unwrap();
    // No event arrived early, and the snapshot repeated the events that were still in the log.
    assert!(last.parked == 0 && last.duplicates >= 18, "{last:?}");
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending").await, 0);
    let findings = admin::examine(&db.conn).await.unwrap();
    assert!(findings.iter().all(|finding| finding.severity < Severity::Warning), "{findings:#?}");
}
