//! A service keeps using its own tables when a connection of its pool selects another schema.

use outbox_runtime::{Delivery, Service, Tx};
use outbox_test_support::{
    Kind, TestDb,
    database_transport::{create_tables, new_transport, open, record, until_read},
    fixtures::tally::{Tally, TallyEvent},
};
use sea_orm::ConnectionTrait as _;

/// Returns `db` with another pool.
async fn with_pool(db: &TestDb, connections: u32) -> TestDb {
    let mut shared = db.share();
    shared.conn = db.connect_with(connections).await;
    shared
}

/// Creates another schema with all tables. Returns it with its name and the statement that selects it.
async fn create_tenant(db: &TestDb) -> (TestDb, String, String) {
    let (tenant, name, select) = if db.kind == Kind::Postgres {
        (db.schema("acme", 2).await, "acme".to_owned(), "SET search_path = acme, public".to_owned())
    } else {
        let tenant = TestDb::new(db.kind).await;
        let name = tenant.texts("SELECT DATABASE()").await.remove(0);
        let select = format!("USE {name}");
        (tenant, name, select)
    };
    create_tables(&tenant).await;
    (tenant, name, select)
}

async fn assert_library_tables_are_empty(tenant: &TestDb) {
    for table in
        ["outbox_events", "outbox_sequences", "outbox_feed", "outbox_consumer_processed", "outbox_consumer_positions"]
    {
        assert_eq!(tenant.rows(table).await, 0, "{table}");
    }
}

/// Saves 20 tallies on the service's pool. For each, a handler runs `select` and saves another in the schema `tenant`.
async fn assert_only_application_rows_follow_the_handler(db: &TestDb, tenant: &str, select: String) {
    create_tables(db).await;
    let service = Service::builder(db.conn.clone()).transport(new_transport(db)).consumer("billing", |consumer| {
        consumer.on(async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
            tx.execute_unprepared(&select).await?;
            let id: i64 = delivery.aggregate_id().parse()?;
            if id < 100 {
                Tally::open(id + 100, 0).save(tx).await?;
            }
            record(event, delivery, tx).await
        })
    });
    let service = service.start().await.unwrap();
    for id in 0..20 {
        let _ = open(db, id, 1).await;
    }
    db.until(&format!("SELECT count(*) FROM {tenant}.applied"), 40).await;
    assert_eq!(db.count("SELECT count(*) FROM applied").await, 0, "`{tenant}` is still selected on the pool");
    until_read(db).await;
    assert_eq!((db.stored("tallies").await, db.rows("outbox_consumer_processed").await), ([20, 40, 0, 40], 40));
    assert_eq!(db.count(&format!("SELECT count(*) FROM {tenant}.tallies")).await, 20);
    service.stop().await.unwrap();
}

#[databases(mariadb)]
async fn handler_cannot_select_another_database(db: TestDb) {
    let (tenant, _, select) = create_tenant(&db).await;
    create_tables(&db).await;
    let service = Service::builder(db.conn.clone()).transport(new_transport(&db)).consumer("billing", |consumer| {
        consumer
            .on(async move |_: TallyEvent, _: Delivery, tx: &Tx| Ok(tx.execute_unprepared(&select).await.map(drop)?))
    });
    let service = service.start().await.unwrap();
    let _ = open(&db, 1, 1).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE last_error LIKE '%cannot run `USE`%'", 1).await;
    assert_library_tables_are_empty(&tenant).await;
    service.stop().await.unwrap();
}

#[databases(postgres)]
async fn handler_selects_a_schema_with_another_outbox(db: TestDb) {
    let (tenant, name, select) = create_tenant(&db).await;
    let shared = with_pool(&db, 3).await;
    assert_only_application_rows_follow_the_handler(&shared, &name, select).await;
    assert_library_tables_are_empty(&tenant).await;
}

#[databases(postgres)]
async fn handler_selects_a_schema_without_an_outbox(db: TestDb) {
    let setup = with_pool(&db, 1).await;
    setup.run("CREATE SCHEMA acme; SET search_path = acme").await;
    create_tables(&setup).await;
    let shared = with_pool(&db, 1).await;
    assert_only_application_rows_follow_the_handler(&shared, "acme", "SET search_path = acme".into()).await;
}

#[databases(postgres, extended(mariadb))]
async fn application_selects_a_schema_on_the_pool(db: TestDb) {
    create_tables(&db).await;
    let (tenant, _, select) = create_tenant(&db).await;
    let shared = with_pool(&db, 1).await;
    let service =
        Service::builder(shared.conn.clone()).transport(new_transport(&shared)).consumer("billing", |c| c.on(record));
    let service = service.start().await.unwrap();
    let _ = open(&db, 1, 1).await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 1).await;

    shared.run(&select).await;
    let _ = open(&db, 2, 20).await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 21).await;
    until_read(&db).await;
    assert_library_tables_are_empty(&tenant).await;

    // The application's own statements and saves follow the session.
    let _ = open(&shared, 3, 1).await;
    assert_eq!((tenant.rows("applied").await, tenant.stored("tallies").await), (20, [1; 4]));
    service.stop().await.unwrap();
}
