//! Services and relays whose role cannot open connections in addition to the application's pool.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use outbox_runtime::{Delivery, Relay, Service, Tx, notify::Notifier};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::order::{self, Order, OrderEvent},
    notify::{next_payload, subscribe},
    publisher::Recorder,
    relay::fast_relay,
    wait::{until, within},
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, TransactionTrait as _};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

const POOL_SIZE: u32 = 10;
/// Shorter than the feed's timeout and a relay's lease, so that work cannot succeed merely by being retried.
const PROMPTLY: Duration = Duration::from_secs(10);

struct Role<'a> {
    db: &'a TestDb,
    name: String,
}

impl<'a> Role<'a> {
    async fn create(db: &'a TestDb, limit: u32) -> Self {
        db.create_table(order::Entity).await;
        db.run("CREATE TABLE mails (id bigint)").await;
        let name = format!("limited_{:x}", Uuid::now_v7().as_u64_pair().1);
        let sql = if db.kind == Kind::Postgres {
            format!("CREATE ROLE {name} LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data")
        } else {
            format!("CREATE USER {name} IDENTIFIED BY 'secret'; GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO {name}")
        };
        db.run(&sql).await;
        let role = Self { db, name };
        role.set_limit(limit).await;
        role
    }

    async fn set_limit(&self, limit: u32) {
        let option = self.db.by_kind("", "CONNECTION LIMIT", "WITH MAX_USER_CONNECTIONS");
        self.db.run(&format!("ALTER USER {} {option} {limit}", self.name)).await;
    }

    async fn connect(&self, size: u32) -> DatabaseConnection {
        let (scheme, server) = self.db.url.split_once("://").unwrap();
        let (_, address) = server.split_once('@').unwrap();
        let mut options = ConnectOptions::new(format!("{scheme}://{}:secret@{address}", self.name));
        options.max_connections(size).sqlx_logging(false);
        Database::connect(options).await.unwrap()
    }

    /// Returns a pool whose connections are all open.
    async fn connect_all(&self, size: u32) -> DatabaseConnection {
        let pool = self.connect(size).await;
        for tx in try_join_all((0..size).map(|_| pool.begin())).await.unwrap() {
            tx.rollback().await.unwrap();
        }
        pool
    }

    async fn sessions(&self) -> Vec<String> {
        let sessions = self.db.by_kind(
            "",
            "SELECT concat(pid, '') FROM pg_stat_activity WHERE usename",
            "SELECT concat(id, '') FROM information_schema.processlist WHERE user",
        );
        self.db.texts(&format!("{sessions} = '{}'", self.name)).await
    }

    /// Waits for a session that is not among `known`.
    async fn wait_for_other_session(&self, known: &[String]) {
        while self.sessions().await.iter().all(|id| known.contains(id)) {
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn remove(self) {
        self.db.run(&format!("DROP USER {}", self.name)).await;
    }
}

async fn start_service(pool: &DatabaseConnection) -> Service {
    let send = async |_: OrderEvent, _: Delivery, tx: &Tx| {
        tx.execute_unprepared("INSERT INTO mails VALUES (1)").await?;
        Ok(())
    };
    within(Service::builder(pool.clone()).consumer("mail", |mail| mail.on(send)).start()).await.unwrap()
}

async fn save_twenty(pool: &DatabaseConnection) {
    let saves = (0..20).map(|_| Box::pin(async { Order::place(1).save(pool).await.map(drop) }));
    for result in timeout(PROMPTLY, join_all(saves)).await.expect("a save found no connection") {
        result.unwrap();
    }
}

async fn expect_mails(db: &TestDb, expected: i64) {
    until(db, PROMPTLY, "SELECT count(*) FROM mails", |count| count == expected).await;
}

async fn expect_heartbeat(db: &TestDb) {
    let latest = db.texts("SELECT concat(max(expires_at), '') FROM outbox_consumer_instances").await.remove(0);
    let renewed = format!("SELECT count(*) FROM outbox_consumer_instances WHERE expires_at > '{latest}'");
    until(db, Duration::from_secs(4), &renewed, |count| count == 1).await;
}

/// A dedicated connection that opened before the burst would take the place of one that a save needs.
#[databases(postgres, mariadb)]
async fn pool_can_use_every_connection_of_its_role(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE).await;
    let pool = role.connect(POOL_SIZE).await;
    let service = start_service(&pool).await;
    expect_heartbeat(&db).await;
    save_twenty(&pool).await;
    expect_mails(&db, 20).await;
    within(service.stop()).await.unwrap();
    role.remove().await;
}

#[databases(postgres, extended(mariadb))]
async fn service_starts_and_delivers_while_others_use_the_spare_connections(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE + 4).await;
    let (pool, _other) = (role.connect_all(POOL_SIZE).await, role.connect_all(4).await);
    let service = start_service(&pool).await;
    save_twenty(&pool).await;
    expect_mails(&db, 20).await;
    expect_heartbeat(&db).await;
    within(service.stop()).await.unwrap();
    role.remove().await;
}

/// The driver fails at once on MariaDB, although the pool's other connection is about to become idle.
#[databases(mariadb)]
async fn service_starts_and_delivers_with_one_free_connection(db: TestDb) {
    let role = Role::create(&db, 1).await;
    let pool = role.connect(POOL_SIZE).await;
    let service = start_service(&pool).await;
    save_twenty(&pool).await;
    expect_mails(&db, 20).await;
    within(service.stop()).await.unwrap();
    role.remove().await;
}

#[databases(extended(postgres, mariadb))]
async fn relay_publishes_at_the_limit_and_later_opens_its_own_connections(db: TestDb) {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).init();
    let wait_for_log = async |message: &str| {
        while !std::fs::read_to_string(log.path()).unwrap().contains(message) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    let role = Role::create(&db, POOL_SIZE + 4).await;
    let (pool, other) = (role.connect_all(POOL_SIZE).await, role.connect_all(4).await);
    let known = role.sessions().await;
    let recorder = Recorder::new();
    let relay = timeout(PROMPTLY, Relay::builder(pool.clone(), recorder.clone()).start()).await.unwrap().unwrap();
    save_twenty(&pool).await;
    timeout(PROMPTLY, recorder.wait_for(20)).await.unwrap();

    within(wait_for_log("cannot open a dedicated connection")).await;
    other.close().await.unwrap();
    within(role.wait_for_other_session(&known)).await;
    within(wait_for_log("opened a dedicated connection again")).await;
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    relay.stop().await.unwrap();
    role.remove().await;
}

#[databases(extended(postgres, mariadb))]
async fn service_continues_after_losing_connections_that_it_cannot_reopen(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE + 4).await;
    let pool = role.connect_all(POOL_SIZE).await;
    let known = role.sessions().await;
    let service = start_service(&pool).await;
    expect_heartbeat(&db).await;
    within(role.wait_for_other_session(&known)).await;

    role.set_limit(POOL_SIZE).await;
    for id in role.sessions().await.iter().filter(|id| !known.contains(id)) {
        db.run(&format!("{}({id})", db.by_kind("", "SELECT pg_terminate_backend", "KILL "))).await;
    }
    save_twenty(&pool).await;
    expect_mails(&db, 20).await;
    // The first write on a lost connection may fail.
    sleep(Duration::from_secs(2)).await;
    expect_heartbeat(&db).await;
    within(service.stop()).await.unwrap();
    role.remove().await;
}

#[databases(extended(postgres))]
async fn blocked_feed_does_not_delay_heartbeats(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE + 1).await;
    let service = start_service(&role.connect_all(POOL_SIZE).await).await;
    let lock = db.begin().await;
    lock.execute_unprepared("LOCK TABLE outbox_feed").await.unwrap();
    let blocked =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    until(&db, PROMPTLY, blocked, |count| count > 0).await;
    for _ in 0..3 {
        expect_heartbeat(&db).await;
    }
    lock.rollback().await.unwrap();
    within(service.stop()).await.unwrap();
    role.remove().await;
}

/// With one spare connection, the relay's statements must wait for each other instead of the application.
#[databases(extended(postgres, mariadb))]
async fn relay_with_one_connection_does_not_wait_for_an_exhausted_pool(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE + 1).await;
    let pool = role.connect_all(POOL_SIZE).await;
    let known = role.sessions().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).start().await.unwrap();
    within(role.wait_for_other_session(&known)).await;
    let busy = within(try_join_all((0..POOL_SIZE).map(|_| pool.begin()))).await.unwrap();
    save_twenty(&db.conn).await;
    timeout(PROMPTLY, recorder.wait_for(20)).await.unwrap();
    drop(busy);
    relay.stop().await.unwrap();
    role.remove().await;
}

#[databases(postgres)]
async fn notifier_sends_at_the_limit(db: TestDb) {
    let role = Role::create(&db, POOL_SIZE + 1).await;
    let (pool, _other) = (role.connect_all(POOL_SIZE).await, role.connect_all(1).await);
    let mut notifications = subscribe(&db).await;
    let notifier = Notifier::start(&pool);
    Order::place(1).save(&pool).await.unwrap();
    assert_eq!(timeout(PROMPTLY, next_payload(&mut notifications)).await.unwrap(), "committed");
    notifier.stop().await;
    role.remove().await;
}
