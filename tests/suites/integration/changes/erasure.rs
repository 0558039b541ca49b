//! Erasing the values of change events.

use outbox_runtime::{
    admin::erasure::{self, ErasureReport},
    aggregate::{ColumnChange, SaveError, with_tenant},
    consumer::permanent,
    event::Erased,
    prelude::*,
    testing::{ProblemKind, TestService},
    with_headers,
};
use outbox_test_support::{
    TestDb,
    cli::outbox,
    test_service::{assert_problem, service},
};
use sea_orm::{Set, TransactionSession as _, TransactionTrait as _};
use serde_json::json;

use super::fixture::{Member, Tag, changes, create_tables, last, member, named, renamed, tag, trail, updated};

async fn insert(db: &TestDb, name: &str) -> i64 {
    with_headers([("user", "grace")], Tag::insert(&db.conn, named(name))).await.unwrap().id
}

async fn erase(db: &TestDb, id: i64) {
    transact(&db.conn, async |tx| Tag::erase(tx, id).await).await.unwrap();
}

async fn report(db: &TestDb, name: &str, id: i64, tenant: Option<&str>) -> ErasureReport {
    erasure::report(&db.conn, name, &id.to_string(), tenant, std::slice::from_ref(&db.conn)).await.unwrap().unwrap()
}

async fn assert_no_grace(db: &TestDb) {
    for column in ["payload", "headers"] {
        let stored = db.texts(&format!("SELECT CAST({column} AS text) FROM outbox_events")).await.concat();
        assert!(!stored.contains("grace"), "{stored}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn no_value_remains_if_the_row_is_cleared_or_deleted_before_or_after(db: TestDb) {
    create_tables(&db).await;
    for (erases_first, deletes) in [(false, false), (false, true), (true, false), (true, true)] {
        let id = insert(&db, "grace").await;
        let request = transact(&db.conn, async |tx| {
            if erases_first {
                Tag::erase(tx, id).await?;
            }
            if deletes {
                Tag::delete_by_id(tx, id).await?;
            } else {
                Tag::update(tx, renamed(id, &format!("removed {id}"))).await?;
            }
            if !erases_first {
                Tag::erase(tx, id).await?;
            }
            anyhow::Ok(())
        });
        with_headers([("user", "grace")], request).await.unwrap();
        assert_no_grace(&db).await;
        assert!(!report(&db, "tag", id, None).await.has_later_values);
    }
    let events = changes(&db).await;
    assert_eq!(events.len(), 8);
    assert!(events.iter().all(|event| event.get::<String>(tag::Column::Name) == Ok(ColumnChange::Erased)));
    assert_eq!(trail(&db).await[0], json!({"name": "erased", "colour": "erased", "api_key": "masked"}));
}

#[databases(sqlite, postgres, mariadb)]
async fn report_is_unfinished_while_a_later_event_has_values(db: TestDb) {
    create_tables(&db).await;
    let id = insert(&db, "grace").await;
    erase(&db, id).await;
    let masked = tag::ActiveModel { id: Set(id), api_key: Set(Some("key".into())), ..Default::default() };
    Tag::update(&db.conn, masked).await.unwrap();
    assert!(!report(&db, "tag", id, None).await.has_later_values);

    Tag::delete_by_id(&db.conn, id).await.unwrap();
    let mut unfinished = report(&db, "tag", id, None).await;
    assert!(unfinished.has_later_values);
    // Without markers, no consumer delays the report.
    unfinished.entry.erasure.markers.clear();
    assert!(!unfinished.is_finished());
    unfinished.has_later_values = false;
    assert!(unfinished.is_finished());
    assert!(outbox(&db, &["erasures", "tag", &id.to_string()]).await.stdout.contains("erase the ID again"));

    erase(&db, id).await;
    assert!(!report(&db, "tag", id, None).await.has_later_values);
    assert_no_grace(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_aggregates_and_a_rolled_back_erasure_keep_their_values(db: TestDb) {
    create_tables(&db).await;
    let (erased, kept) = (insert(&db, "grace").await, insert(&db, "ada").await);
    let request = transact(&db.conn, async |tx| {
        Tag::erase(tx, erased).await?;
        let savepoint = tx.begin().await?;
        Tag::erase(&savepoint, kept).await?;
        savepoint.rollback().await?;
        anyhow::Ok(Tag::update(tx, renamed(kept, "lovelace")).await?)
    });
    request.await.unwrap();
    assert_eq!(last(&db).await, updated("name", "ada", "lovelace"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tenants_in_a_shared_sequence_are_told_apart(db: TestDb) {
    create_tables(&db).await;
    let row = |email: &str| member::ActiveModel { id: Set(1), email: Set(email.to_owned()) };
    with_tenant("acme", Member::insert(&db.conn, row("a"))).await.unwrap();
    let request = transact(&db.conn, async |tx| {
        with_tenant("acme", Member::erase(tx, 1)).await?;
        with_tenant("zeta", Member::update(tx, row("b"))).await
    });
    request.await.unwrap();
    assert_eq!(trail(&db).await, [json!({"email": "erased"}), updated("email", "a", "b")]);
    assert!(!report(&db, "member", 1, Some("acme")).await.has_later_values);
    with_tenant("acme", Member::update(&db.conn, row("c"))).await.unwrap();
    assert!(report(&db, "member", 1, Some("acme")).await.has_later_values);
}

#[databases(sqlite, extended(postgres))]
async fn plain_transaction_cannot_erase(db: TestDb) {
    let tx = db.begin().await;
    let error = Tag::erase(&tx, 1).await.unwrap_err();
    assert!(matches!(&error, SaveError::Refused(reason) if reason.contains("use `transact`")), "{error:?}");
    tx.rollback().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_copy_is_cleared_and_only_handlers_of_the_event_need_to_erase(db: TestDb) {
    create_tables(&db).await;
    let reject = async |_: Changed, _: Delivery, _: &Tx| Err(permanent("rejected"));
    let service = service(&db)
        .consumer("rejecting", |consumer| consumer.on(reject).on(async |_: Erased, _: Delivery, _: &Tx| Ok(())))
        .consumer("forwarding", |consumer| consumer.on(async |_: Envelope, _: Delivery, _: &Tx| Ok(())))
        .consumer("storing", |consumer| consumer.on(async |_: Changed, _: Delivery, _: &Tx| Ok(())));
    let app = TestService::new(service).await.unwrap();
    let id = insert(&db, "grace").await;
    app.expect_problem("rejecting").settle().await.unwrap();
    let parked = async || db.texts("SELECT CAST(envelope AS text) FROM outbox_consumer_parked").await.concat();
    assert!(parked().await.contains("grace"));

    erase(&db, id).await;
    assert_problem(app.settle().await, "storing", ProblemKind::IgnoresErasure, Changed::TYPE);
    assert!(!parked().await.contains("grace"));
}
