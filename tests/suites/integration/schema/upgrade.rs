//! Runs two builds of a service, from before and after an event version change, against one database.

use std::{
    process::{Child, Command},
    time::Duration,
};

use outbox_test_support::{TestDb, wait::until};

const BEFORE: &str = env!("CARGO_BIN_EXE_before");
const AFTER: &str = env!("CARGO_BIN_EXE_after");
const TIMEOUT: Duration = Duration::from_mins(1);

/// A consumer process that is killed on drop.
struct ConsumerProcess(Child);

impl ConsumerProcess {
    fn start(program: &str, db: &TestDb) -> Self {
        Self(Command::new(program).args([&db.url, "consume"]).spawn().unwrap())
    }
}

impl Drop for ConsumerProcess {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn emit(program: &str, db: &TestDb, parcel: i64) {
    let status = Command::new(program).args([&db.url, &parcel.to_string()]).status().unwrap();
    assert!(status.success());
}

#[databases(sqlite, postgres, mariadb)]
async fn newer_events_are_parked_until_consumer_is_upgraded(db: TestDb) {
    db.run("CREATE TABLE parcels (id bigint PRIMARY KEY)").await;
    db.run("CREATE TABLE deliveries (id varchar(9), number bigint, says varchar(40))").await;
    emit(BEFORE, &db, 1);
    emit(AFTER, &db, 2);
    emit(BEFORE, &db, 3);

    let old = ConsumerProcess::start(BEFORE, &db);
    until(&db, TIMEOUT, "SELECT count(*) FROM deliveries", |found| found == 4).await;
    until(&db, TIMEOUT, "SELECT count(*) FROM outbox_consumer_parked", |found| found == 2).await;
    drop(old);
    let parked = "SELECT aggregate_id || ' ' || reason || ' ' || CAST(attempt_count AS text) \
                  FROM outbox_consumer_parked \
        ORDER BY aggregate_sequence";
    assert_eq!(db.texts(parked).await, ["2 newer_version 0", "2 behind_parked 0"]);
    let inbox = "SELECT count(*) FROM outbox_consumer_processed JOIN outbox_consumer_parked USING (event_id)";
    assert_eq!(db.count(inbox).await, 0, "parked events must not be recorded as processed");

    let _new = ConsumerProcess::start(AFTER, &db);
    until(&db, TIMEOUT, "SELECT count(*) FROM deliveries", |found| found == 6).await;
    assert_eq!(
        db.texts("SELECT id || ' ' || says FROM deliveries ORDER BY id, number").await,
        ["1 1500 g", "1 2500 g", "2 1500 g, express", "2 2500 g", "3 1500 g", "3 2500 g"]
    );
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}
