//! An exploration owns its databases, and a wait in a spawned server runs its reader.

use anyhow::Result;
use axum::{Router, extract::State, routing::get};
use outbox_runtime::{
    admin,
    prelude::*,
    testing::{self, TestError, TestService, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{self, Opened, Tally},
    test_service::{HOUR, deploy},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Schema, Statement, TransactionTrait as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::Notify,
};

use super::fixture::*;

/// Starts a service on a database of the exploration, and adds that database to `names`.
async fn start(server: &TestDb, names: &Requests) -> Result<(DatabaseConnection, TestService)> {
    let db = testing::database(&server.url).await?;
    let backend = db.get_database_backend();
    if server.kind != Kind::Sqlite {
        let sql = if server.kind == Kind::Postgres { "SELECT current_database()::text" } else { "SELECT DATABASE()" };
        let row = db.query_one_raw(Statement::from_string(backend, sql)).await?.unwrap();
        names.add_once(row.try_get_by_index::<String>(0)?);
    }
    db.execute(&Schema::new(backend).create_table_from_entity(tally::Entity)).await?;
    db.execute_unprepared("CREATE TABLE notes (place bigint, note text)").await?;
    let service = Service::builder(db.clone()).consumer("audit", |audit| audit.on(note_id::<Opened>));
    Ok((db, TestService::new(service).await?))
}

async fn assert_dropped(server: &TestDb, names: &Requests, count: usize) {
    let catalog = if server.kind == Kind::Postgres {
        "pg_database WHERE datname"
    } else {
        "information_schema.schemata WHERE schema_name"
    };
    assert_eq!(names.all().len(), count);
    for name in names.all() {
        assert_eq!(server.count(&format!("SELECT count(*) FROM {catalog} = '{name}'")).await, 0);
    }
}

async fn open_and_wait(State(db): State<DatabaseConnection>) -> String {
    let event = Tally::open(1, 5).save(&db).await.unwrap().events[0].event_id;
    let state = admin::wait_for_consumer(&db, "audit", event, HOUR).await.unwrap();
    format!("{state:?}")
}

#[databases(sqlite, postgres, mariadb)]
async fn route_runs_its_reader_and_the_server_keeps_no_connections(kind: Kind) {
    let server = database(kind).await;
    open(&server, 7).await;
    let names = Requests::default();
    let mut pools = Vec::new();
    explore(async || {
        let (db, _app) = start(&server, &names).await?;
        pools.push(db.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        let router: Router = Router::new().route("/", get(open_and_wait)).with_state(db);
        tokio::spawn(axum::serve(listener, router).into_future());
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        client.read_to_string(&mut response).await?;
        assert!(response.ends_with("Applied"), "{response}");
        Ok(())
    })
    .seeds(3)
    .await
    .unwrap();
    assert_eq!((server.rows("tallies").await, server.rows("outbox_pending").await), (1, 1));
    if kind != Kind::Sqlite {
        assert_dropped(&server, &names, 1).await;
        let sessions = if kind == Kind::Postgres {
            "pg_stat_activity WHERE datname"
        } else {
            "information_schema.processlist WHERE db"
        };
        assert_eq!(server.count(&format!("SELECT count(*) FROM {sessions} = '{}'", names.all()[0])).await, 0);
        for pool in pools {
            assert!(pool.ping().await.is_err());
        }
    }
}

#[databases(postgres, extended(mariadb))]
async fn failing_test_leaves_no_database_despite_an_open_transaction(server: TestDb) {
    let names = Requests::default();
    let mut transactions = Vec::new();
    let result = explore(async || {
        for _ in 0..2 {
            let (db, _app) = start(&server, &names).await?;
            let tx = db.begin().await?;
            tx.execute_unprepared("INSERT INTO notes VALUES (0, 'locked')").await?;
            transactions.push(tx);
        }
        assert!(transactions.is_empty(), "the rule is broken");
        Ok(())
    })
    .await;
    assert!(result.unwrap_err().to_string().contains("the rule is broken"));
    assert_dropped(&server, &names, 2).await;
    assert!(matches!(testing::database(&server.url).await, Err(TestError::Invalid(_))));
}

#[databases(postgres, extended(mariadb))]
async fn cancelled_test_leaves_no_database(server: TestDb) {
    let (names, started) = (Requests::default(), Notify::new());
    let exploration = explore(async || {
        let _running = start(&server, &names).await?;
        started.notify_one();
        std::future::pending::<Result<()>>().await
    });
    tokio::select! {
        result = exploration.into_future() => panic!("{result:?}"),
        () = started.notified() => {}
    }
    assert_dropped(&server, &names, 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_runs_only_its_reader_and_only_up_to_its_event(kind: Kind) {
    let db = database(kind).await;
    let app = deploy(&db, [accounts(&db), report(&db).on(note_id::<Opened>).into()]).await.unwrap();
    let event = Tally::open(1, 5).save(&db.conn).await.unwrap().events[0].event_id;
    open(&db, 2).await;
    let _ = admin::wait_for_consumer(&db.conn, "accounts", event, HOUR).await.unwrap();
    assert_eq!((db.rows("accounts").await, db.rows("notes").await), (1, 0));
    for name in ["accounts", "report"] {
        admin::wait_until_caught_up(&db.conn, name, HOUR).await.unwrap();
    }
    assert_eq!((db.rows("accounts").await, db.rows("notes").await), (2, 2));
    assert_eq!(app.settle().await.unwrap().events::<Opened>().len(), 2);
}
