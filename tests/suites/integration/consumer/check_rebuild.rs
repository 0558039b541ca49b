//! `check_rebuild` compares a projection's tables before and after a rebuild.

use outbox_runtime::{
    consumer::RebuildError,
    prelude::*,
    testing::{TestError, check_rebuild, check_rebuild_with},
};
use sea_orm::{ConnectionTrait as _, sea_query::Query};

use super::fixture::within;
use crate::{
    fixtures::order::{self, Order, OrderPlaced},
    support::{Kind, TestDb},
};

async fn record(event: OrderPlaced, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute(Query::insert().into_table("totals").columns(["cents"]).values([event.total_cents.into()])?).await?;
    Ok(())
}

async fn place_orders(db: &TestDb, columns: &str) {
    db.create_table(order::Entity).await;
    db.run(&format!("CREATE TABLE totals ({columns})")).await;
    for cents in [100, 200] {
        Order::place(cents).save(&db.conn).await.unwrap();
    }
}

async fn check(db: &TestDb, reset_sql: &str, table: &str) -> Result<(), TestError> {
    let reset = async |tx: &Tx| {
        tx.execute_unprepared(reset_sql).await?;
        Ok(())
    };
    let projection = || Projection::builder(db.conn.clone(), "totals").unmanaged_tables().on(record);
    within(Box::pin(check_rebuild_with(&db.conn, projection, reset, &[table]))).await
}

/// Returns the rows that exist only before the rebuild, and only after it.
fn mismatch(result: Result<(), TestError>) -> (Vec<String>, Vec<String>) {
    let Err(TestError::Mismatch { only_live, only_rebuilt, .. }) = result else { panic!("{result:?}") };
    (only_live, only_rebuilt)
}

#[databases(sqlite, postgres, mariadb)]
async fn deterministic_projection_passes_and_a_missing_table_fails(db: TestDb) {
    place_orders(&db, "cents bigint").await;
    check(&db, "DELETE FROM totals", "totals").await.unwrap();
    assert_eq!(db.rows("totals").await, 2);
    assert!(matches!(check(&db, "DELETE FROM totals", "typo").await, Err(TestError::Store(_))));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn random_handler_is_detected(db: TestDb) {
    async fn record_random(_: OrderPlaced, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        record(OrderPlaced { total_cents: rand::random() }, delivery, tx).await
    }
    place_orders(&db, "cents bigint").await;
    let projection = || Projection::builder(db.conn.clone(), "totals").table("totals").on(record_random);
    let (live, rebuilt) = mismatch(within(Box::pin(check_rebuild(&db.conn, projection))).await);
    assert_eq!((live.len(), rebuilt.len()), (2, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn incomplete_reset_reports_only_the_repeated_row(db: TestDb) {
    place_orders(&db, "cents bigint").await;
    let (live, rebuilt) = mismatch(check(&db, "DELETE FROM totals WHERE cents = 100", "totals").await);
    assert!(live.is_empty() && rebuilt.len() == 1 && rebuilt[0].contains("200"), "{live:?} {rebuilt:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_event_fails_the_check_although_the_rows_are_equal(db: TestDb) {
    place_orders(&db, "cents bigint PRIMARY KEY").await;
    let error = check(&db, "DELETE FROM totals WHERE cents = 100", "totals").await.unwrap_err();
    assert!(matches!(error, TestError::Rebuild(RebuildError::Stopped { .. })), "{error:?}");
    assert_eq!(db.rows("consumer_parked").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn change_is_detected_in_each_column_type(db: TestDb) {
    place_orders(&db, "cents bigint").await;
    let binary = if db.kind == Kind::Postgres { ("bytea", r"'\xfe'", r"'\xff'") } else { ("blob", "x'fe'", "x'ff'") };
    let cases = [
        binary,
        ("text", "NULL", "'NULL'"),
        ("boolean", "true", "false"),
        ("decimal(10, 2)", "1.25", "1.26"),
        ("double precision", "0.123456789", "0.123456788"),
        ("timestamp(6)", "'2026-01-31 12:00:00.000001'", "'2026-01-31 12:00:00.000002'"),
        ("json", "'[1]'", "'[2]'"),
    ];
    for (index, (kind, before, after)) in cases.into_iter().enumerate() {
        let table = format!("sample_{index}");
        db.run(&format!("CREATE TABLE {table} (id integer, content {kind})")).await;
        db.run(&format!("INSERT INTO {table} VALUES (1, {before}), (2, {before})")).await;
        let reset = format!("UPDATE {table} SET content = {after} WHERE id = 1");
        let (live, rebuilt) = mismatch(check(&db, &reset, &table).await);
        assert_eq!((live.len(), rebuilt.len()), (1, 1), "{kind}");
    }
}
