//! The final checks compare a projection's tables before and after a later rebuild.

use outbox_runtime::{admin::erasure, event::Erased, now, prelude::*, testing::TestService};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{account::Credited, tally::Opened},
    test_service::{DAY, deploy, service},
};
use sea_orm::{ConnectionTrait as _, DbErr};

use super::fixture::*;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "patron.enrolled", version = 1, redact(email))]
pub struct Enrolled {
    pub email: String,
}

#[aggregate(name = "patron", key = i64, events(Enrolled))]
pub struct Patron;

/// Starts the projection, and saves two events that it has yet to apply.
async fn prepare(db: &TestDb, projection: ProjectionBuilder) -> TestService {
    let app = deploy(db, [projection]).await.unwrap();
    open(db, 2).await;
    open(db, 1).await;
    app
}

/// Returns the rows that exist only before the rebuild, and only after it.
#[track_caller]
fn mismatch(result: Result<(), String>, table: &str) -> (Vec<String>, Vec<String>) {
    let failure = result.unwrap_err();
    let (summary, rows) = failure.split_once("\nbefore:\n").expect(&failure);
    assert!(summary.starts_with("a rebuild has changed") && summary.contains(&format!(" of `{table}`;")), "{failure}");
    let (live, rebuilt) = rows.split_once("\nafter:\n").unwrap();
    [live, rebuilt].map(|rows| rows.lines().map(|row| row.trim().to_owned()).collect::<Vec<_>>()).into()
}

/// Deploys the projection again, and runs the final checks.
async fn check_again(db: &TestDb, projection: ProjectionBuilder, excluded: &[&str]) -> Result<(), String> {
    check_after(excluded, async { deploy(db, [projection]).await.unwrap() }).await
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn deterministic_projection_passes_and_continues_at_the_same_time(kind: Kind) {
    let db = database(kind).await;
    let projection = || report(&db).on(note_id::<Opened>);
    let mut started = None;
    check_after(&[], async { started = Some((prepare(&db, projection()).await, now())) }).await.unwrap();
    let (app, start) = started.unwrap();
    assert_eq!(now(), start);
    open(&db, 3).await;
    app.settle().await.unwrap();
    assert_eq!(notes(&db).await, ["2", "1", "3"]);

    db.run("UPDATE notes SET note = 'edited' WHERE place = 0").await;
    let (live, rebuilt) = mismatch(check_again(&db, projection(), &["notes.place"]).await, "notes");
    assert_eq!([live, rebuilt], [["note = 'edited'"], ["note = '2'"]]);
    let scenario = async {
        deploy(&db, [projection()]).await.unwrap().settle().await.unwrap();
        db.run("DROP TABLE notes").await;
    };
    let failure = check_after(&[], scenario).await.unwrap_err();
    assert!(failure.contains("notes"), "{failure}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn random_column_is_detected_unless_it_is_excluded(kind: Kind) {
    async fn note_random(_: Opened, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        write_note(tx, rand::random::<u64>().to_string()).await
    }
    let db = database(kind).await;
    let (live, rebuilt) = mismatch(check_after(&[], prepare(&db, report(&db).on(note_random))).await, "notes");
    assert_eq!((live.len(), rebuilt.len()), (2, 2));
    for excluded in ["notes.note", "notes"] {
        check_again(&db, report(&db).on(note_random), &[excluded]).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_the_additional_copy_of_a_row_is_reported(kind: Kind) {
    let db = database(kind).await;
    let scenario = async {
        prepare(&db, report(&db).on(note_id::<Opened>)).await.settle().await.unwrap();
        db.run("INSERT INTO notes VALUES (0, '2')").await;
    };
    let (live, rebuilt) = mismatch(check_after(&[], scenario).await, "notes");
    assert!(rebuilt.is_empty() && live.len() == 1 && live[0].contains("'2'"), "{live:?} {rebuilt:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn halted_rebuild_fails_the_check_although_the_rows_are_equal(kind: Kind) {
    let db = database(kind).await;
    let projection = report(&db).on(async |_: Opened, delivery: Delivery, _: &Tx| {
        anyhow::ensure!(now() < delivery.occurred_at() + 365 * DAY, "the event is too old");
        Ok(())
    });
    let mut started = None;
    let failure =
        check_after(&[], async { started = Some((prepare(&db, projection).await, now())) }).await.unwrap_err();
    assert!(failure.starts_with("failed to rebuild projection") && failure.contains("too old"), "{failure}");
    let (_app, start) = started.unwrap();
    assert_eq!((db.rows("outbox_consumer_parked").await, now()), (1, start));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn change_is_detected_in_each_column_type(kind: Kind) {
    let binary = if kind == Kind::Postgres { ("bytea", r"'\xfe'", r"'\xff'") } else { ("blob", "x'fe'", "x'ff'") };
    let cases = [
        binary,
        ("text", "NULL", "'NULL'"),
        ("boolean", "true", "false"),
        ("decimal(10, 2)", "1.25", "1.26"),
        ("double precision", "0.123456789", "0.123456788"),
        ("timestamp(6)", "'2026-01-31 12:00:00.000001'", "'2026-01-31 12:00:00.000002'"),
        ("json", "'[1]'", "'[2]'"),
    ];
    let db = database(kind).await;
    open(&db, 1).await;
    for (index, (column_type, before, after)) in cases.into_iter().enumerate() {
        let table = format!("sample_{index}");
        db.run(&format!("CREATE TABLE {table} (id integer, content {column_type})")).await;
        let insert = format!("INSERT INTO {table} VALUES (1, {before}), (2, {before})");
        let projection = Projection::builder(db.conn.clone(), table.as_str()).table(&table);
        let projection = projection.on(async move |_: Opened, _: Delivery, tx: &Tx| {
            tx.execute_unprepared(&insert).await?;
            Ok(())
        });
        let scenario = async {
            deploy(&db, [projection]).await.unwrap().settle().await.unwrap();
            db.run(&format!("UPDATE {table} SET content = {after} WHERE id = 1")).await;
        };
        let (live, rebuilt) = mismatch(check_after(&[], scenario).await, &table);
        assert_eq!((live.len(), rebuilt.len()), (1, 1), "{column_type}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn log_of_another_producer_is_needed_only_for_a_handled_type(kind: Kind) {
    let db = database(kind).await;
    let release = |configure: fn(ProjectionBuilder) -> ProjectionBuilder| {
        on_broker(&db, "report").projection("report", |report| {
            configure(report.table("notes").order_by_aggregate().outbox(db.conn.clone()).on(note_id::<Opened>).into())
        })
    };
    let bank = database(kind).await;
    let audit = on_broker(&bank, "audit").consumer("audit", |audit| audit.on(note_id::<Credited>));
    let credit = async |app: &TestService, cents| {
        app.receive("account", 7, Credited { cents }).await.unwrap();
        app.settle().await.unwrap();
        assert_eq!((db.rows("outbox_consumer_positions").await, db.rows("outbox_consumer_parked").await), (2, 0));
    };
    let mut started = None;
    let scenario = async {
        let app = TestService::builder().service(release(|report| report)).service(audit).start().await.unwrap();
        open(&db, 1).await;
        credit(&app, 1).await;
        started = Some(app);
    };
    check_after(&[], scenario).await.unwrap();
    // The second event arrives after the rebuild has deleted its position.
    credit(&started.unwrap(), 2).await;
    check_after(&[], async { TestService::new(release(|report| report)).await.unwrap() }).await.unwrap();

    let scenario = async { TestService::new(release(|report| report.on(note_id::<Credited>))).await.unwrap() };
    let failure = check_after(&[], scenario).await.unwrap_err();
    assert!(failure.contains("none of its logs"), "{failure}");
    assert_eq!(notes(&db).await, ["1"]);
}

async fn note_email(event: Enrolled, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    write_note(tx, event.email).await
}

async fn enrol_and_erase(db: &TestDb, app: &TestService) {
    let enrol = transact(&db.conn, async |tx: &Tx| {
        Patron::append(tx, 1, Enrolled { email: "ana@example.com".into() }).await?;
        Ok::<_, DbErr>(())
    });
    enrol.await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(notes(db).await, ["ana@example.com"]);
    let erase = transact(&db.conn, async |tx: &Tx| {
        Patron::erase(tx, 1).await?;
        Ok::<_, DbErr>(())
    });
    erase.await.unwrap();
    assert_eq!(app.advance(DAY).await.unwrap().events::<Erased>().len(), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_that_handles_an_erasure_equals_its_rebuild(kind: Kind) {
    async fn forget(_: Erased, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        tx.execute_unprepared("UPDATE notes SET note = 'erased'").await?;
        Ok(())
    }
    let db = database(kind).await;
    let scenario = async {
        let app = deploy(&db, [report(&db).on(note_email).on(forget)]).await.unwrap();
        enrol_and_erase(&db, &app).await;
        assert_eq!(notes(&db).await, ["erased"]);
    };
    check_after(&[], scenario).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_that_keeps_erased_data_is_detected(kind: Kind) {
    let db = database(kind).await;
    let scenario = async {
        let app = deploy(&db, [report(&db).on(note_email).stores_no_personal_data()]).await.unwrap();
        enrol_and_erase(&db, &app).await;
    };
    let (live, rebuilt) = mismatch(check_after(&["notes.place"], scenario).await, "notes");
    assert_eq!([live, rebuilt], [["note = 'ana@example.com'"], ["note = ''"]]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn writing_an_undeclared_table_fails_unless_it_is_excluded(kind: Kind) {
    async fn count(_: Opened, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        tx.execute_unprepared("INSERT INTO consumer_counts VALUES (1)").await?;
        Ok(())
    }
    let db = database(kind).await;
    db.run("CREATE TABLE consumer_counts (n integer)").await;
    let failure = check_after(&[], prepare(&db, report(&db).on(count))).await.unwrap_err();
    assert!(failure.contains("writes the undeclared table `consumer_counts`"), "{failure}");
    check_again(&db, report(&db).on(count), &["consumer_counts"]).await.unwrap();
}

#[databases(sqlite)]
async fn exchanged_values_are_reported_with_their_columns(kind: Kind) {
    let db = database(kind).await;
    let scenario = async {
        prepare(&db, report(&db).on(note_id::<Opened>)).await.settle().await.unwrap();
        db.run("UPDATE notes SET place = 1 - place").await;
    };
    let failure = check_after(&[], scenario).await.unwrap_err();
    assert!(failure.starts_with(r#"a rebuild has changed the columns ["place", "note"]"#), "{failure}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn erasure_at_the_start_of_a_test_is_confirmed(kind: Kind) {
    let db = database(kind).await;
    let shop = service(&db).consumer("mail", |mail| mail.on(note_email).on(note_id::<Erased>));
    let app = TestService::builder().service(shop).start_at(now() + DAY).start().await.unwrap();
    enrol_and_erase(&db, &app).await;
    let inboxes = [db.conn.clone()];
    let found = erasure::report(&db.conn, "patron", "1", None, &inboxes).await.unwrap().unwrap();
    assert_ne!(found.consumers[0].state.as_ref().unwrap(), &erasure::ErasureState::Unconfirmed);
    let at_start = "SELECT count(*) FROM outbox_consumer_processed p JOIN outbox_consumer_erasures e \
                    ON processed_at = received_at";
    assert_eq!(db.count(at_start).await, 2);
}

#[databases(postgres)]
async fn handler_that_depends_on_its_transaction_fails_the_comparison(kind: Kind) {
    async fn count_in_transaction(_: Opened, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        tx.execute_unprepared(
            "CREATE TEMPORARY TABLE IF NOT EXISTS scratch (id int) ON COMMIT DROP;
             INSERT INTO scratch VALUES (1);
             INSERT INTO notes SELECT count(*), 'opened' FROM scratch",
        )
        .await?;
        Ok(())
    }
    let db = database(kind).await;
    let scenario = prepare(&db, report(&db).on(count_in_transaction));
    let (live, rebuilt) = mismatch(check_after(&[], scenario).await, "notes");
    assert_eq!((live.len(), rebuilt.len()), (1, 1));
}
