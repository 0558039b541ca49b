//! A projection that joins two aggregates may be visibly stale, but is never silently wrong.

use std::{
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use outbox_runtime::{
    RetryPolicy,
    admin::{
        ConsumerProgress, RebuildError,
        verify::{Action, Verdict},
    },
    aggregate::NotCancelSafe,
    consumer::ConsumerState,
    prelude::*,
    retention::Retention,
};
use outbox_test_support::{
    Failed, TestDb,
    cli::outbox,
    consumer::{AUDIT, until},
    database_transport::new_transport,
    fixtures::journal::{self, Discounted, Fault, Journal, NAME, Priced, Release, Sale, Sold, Tariff},
    projection::{catch_up, caught_up, rebuild, rebuild_running, start, until_progress},
    retention::{HOUR, age, fast_cleanup, published_long_ago},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseTransaction};
use uuid::Uuid;

/// Saves a price in a transaction that the caller commits.
async fn begin_price(db: &TestDb, cents: i64) -> (DatabaseTransaction, Uuid) {
    let tx = db.begin().await;
    let stored = Tariff::append(&NotCancelSafe(&tx), 1, Priced { cents }).await.unwrap();
    (tx, stored.event_id)
}

async fn sell(db: &TestDb, sales: RangeInclusive<i64>) -> Vec<Uuid> {
    let tx = db.begin().await;
    let stored =
        Sale::append_all(&NotCancelSafe(&tx), sales.map(|sale| (sale, Sold { buyer: "ada".into() }))).await.unwrap();
    tx.commit().await.unwrap();
    stored.iter().map(|event| event.event_id).collect()
}

/// Starts the old release, and waits until it has applied a price of 100.
async fn open_shop(db: &TestDb) -> (Journal, Consumer) {
    let journal = Journal::create(db).await;
    begin_price(db, 100).await.0.commit().await.unwrap();
    let instance = start(db, journal.projection(db, Release::Old)).await;
    caught_up(&instance).await;
    (journal, instance)
}

async fn until_current(db: &TestDb) {
    assert!(journal::wait_until_caught_up(db, Duration::from_secs(45)).await, "the projection did not catch up");
}

async fn revenue(db: &TestDb) -> i64 {
    db.count("SELECT max(revenue) FROM journal").await
}

async fn verdict(db: &TestDb) -> Verdict {
    journal::verification(db).run().await.unwrap().verdict()
}

#[databases(sqlite, postgres, mariadb)]
async fn sales_wait_for_a_price_whose_handler_fails_once(db: TestDb) {
    let (journal, instance) = open_shop(&db).await;
    // The next instance finds the sales ready when the price fails.
    within(instance.stop()).await.unwrap();
    let (tx, price) = begin_price(&db, 50).await;
    journal.fail(price, Fault::Once);
    tx.commit().await.unwrap();
    sell(&db, 1..=10).await;
    // A failed batch would be repeated at once, without parking the price.
    let _instance =
        start(&db, journal.projection(&db, Release::Old).batch_size(1).retries(RetryPolicy::default())).await;
    until_current(&db).await;
    assert_eq!((revenue(&db).await, verdict(&db).await), (500, Verdict::Complete));
}

#[databases(sqlite, postgres, mariadb)]
async fn sales_wait_for_a_price_of_a_new_type_during_a_rollout(db: TestDb) {
    let (journal, old) = open_shop(&db).await;
    let _new = start(&db, journal.projection(&db, Release::New)).await;
    let tx = db.begin().await;
    Tariff::append(&NotCancelSafe(&tx), 1, Discounted { cents: 50 }).await.unwrap();
    tx.commit().await.unwrap();
    sell(&db, 1..=10).await;
    db.until("SELECT count(*) FROM journal WHERE event LIKE 'sale/%'", 10).await;
    within(old.stop()).await.unwrap();
    until_current(&db).await;
    assert_eq!((revenue(&db).await, verdict(&db).await), (500, Verdict::Complete));
}

/// SQLite has one write transaction at a time.
#[databases(postgres, mariadb)]
async fn price_that_commits_after_later_sales_also_follows_them_in_a_rebuild(db: TestDb) {
    let (_journal, _instance) = open_shop(&db).await;
    let (tx, _) = begin_price(&db, 50).await;
    sell(&db, 1..=10).await;
    until_current(&db).await;
    tx.commit().await.unwrap();
    until_current(&db).await;
    let live = journal::rows(&db).await;
    assert_eq!((revenue(&db).await, live.len()), (1_000, 12));

    rebuild_running(&db, NAME).await.unwrap();
    assert_eq!((revenue(&db).await, journal::rows(&db).await), (1_000, live));
}

#[databases(sqlite, postgres, mariadb)]
async fn projection_with_a_new_name_waits_and_names_the_owner_of_its_table(db: TestDb) {
    let (journal, instance) = open_shop(&db).await;
    sell(&db, 1..=10).await;
    until_current(&db).await;
    within(instance.stop()).await.unwrap();

    let renamed = start(&db, journal.named(&db, "takings", Release::Old)).await;
    let status =
        until(&mut renamed.status(), |status| status.state() == ConsumerState::Waiting || status.caught_up).await;
    assert_eq!((revenue(&db).await, status.caught_up), (1_000, false));
    let progress = until_progress(&db, |progress| matches!(progress, ConsumerProgress::Waiting { .. })).await;
    assert!(["`journal`", "`revenue`"].iter().all(|name| progress.to_string().contains(name)), "{progress}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retention_that_is_deployed_with_a_consumer_deletes_nothing_before_its_catch_up(db: TestDb) {
    db.run("CREATE TABLE archived_sales (id bigint PRIMARY KEY)").await;
    sell(&db, 1..=4_000).await;
    published_long_ago(&db).await;
    age(&db, "outbox_events", "recorded_at", 30 * 24, "1 = 1").await;
    let archive = async |_: Sold, delivery: Delivery, tx: &Tx| {
        tx.execute_unprepared(&format!("INSERT INTO archived_sales VALUES ({})", delivery.aggregate_id())).await?;
        Ok(())
    };
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .retention(Retention::For(30 * 24 * HOUR))
        .cleanup_config(fast_cleanup())
        .consumer("archive", |consumer| consumer.start_from(StartFrom::Beginning).batch_size(64).on(archive));
    let service = within(service.start()).await.unwrap();
    until(&mut service.status().consumer("archive").unwrap(), |status| {
        status.state() == ConsumerState::Waiting || status.caught_up
    })
    .await;
    assert_eq!(db.rows("archived_sales").await, 4_000);
    db.until("SELECT count(*) FROM outbox_events", 0).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_that_returns_after_a_rollback_is_caught_up_only_within_the_tolerance(db: TestDb) {
    let journal = Journal::create(&db).await;
    let projection = || journal.projection(&db, Release::Old).batch_size(64);
    sell(&db, 1..=20).await;
    catch_up(&db, projection()).await;
    sell(&db, 21..=2_020).await;
    let sold_at = Instant::now();
    assert_eq!((journal::is_caught_up_to(&db, sold_at).await, db.rows("journal").await), (false, 20));
    assert!(Projection::is_caught_up(&db.conn, NAME, HOUR).await.unwrap());

    let _instance = start(&db, projection()).await;
    within(async {
        while !journal::is_caught_up_to(&db, sold_at).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(db.rows("journal").await, 2_020);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rebuild_whose_handler_fails_on_old_events_names_the_first(db: TestDb) {
    let journal = Journal::create(&db).await;
    let projection = || journal.projection(&db, Release::Old).batch_size(64);
    sell(&db, 1..=20).await;
    let failing = sell(&db, 21..=220).await;
    catch_up(&db, projection()).await;
    let live = journal::rows(&db).await;

    failing.iter().for_each(|id| journal.fail(*id, Fault::UntilFixed));
    let result = rebuild(&db, projection()).await;
    assert_eq!((db.rows("journal").await, live.len()), (20, 220));
    let error = result.unwrap_err();
    assert!(matches!(error, RebuildError::Halted { event_id, .. } if event_id == failing[0]), "{error:?}");
    assert!(error.to_string().contains(&failing[0].to_string()), "{error}");
    assert!(!Projection::is_caught_up(&db.conn, NAME, HOUR).await.unwrap());

    failing.iter().for_each(|id| journal.fix(*id));
    catch_up(&db, projection()).await;
    assert_eq!(journal::rows(&db).await, live);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn advised_dismissal_of_a_rejected_erased_event_outlasts_rebuilds(db: TestDb) {
    let journal = Journal::create(&db).await;
    begin_price(&db, 100).await.0.commit().await.unwrap();
    // A default projection would halt instead.
    let instance = start(&db, journal.projection(&db, Release::Old).order_by_aggregate()).await;
    caught_up(&instance).await;
    let sales = sell(&db, 1..=2).await;
    until_current(&db).await;
    let erase = async |tx: &Tx| {
        Sale::erase(tx, 1).await?;
        Ok::<_, Failed>(())
    };
    transact(&db.conn, erase).await.unwrap();
    until_current(&db).await;
    let rebuild = async || {
        let report = rebuild_running(&db, NAME).await.unwrap();
        assert_eq!(report.omitted.iter().map(|omission| omission.event_id).collect::<Vec<_>>(), [sales[0]]);
        assert_eq!(journal::rows(&db).await, ["tariff/1 100 0", "sale/2 100 100"]);
    };
    rebuild().await;
    let is_diagnosed = async || outbox(&db, &["doctor"]).await.stdout.contains(&sales[0].to_string());
    assert!(is_diagnosed().await);
    let advice = outbox(&db, &["verify", "--consumer", NAME]).await.stdout;
    assert!(advice.contains("--dismiss"), "{advice}");
    let verification = journal::verification(&db);
    let report = verification.run().await.unwrap();
    assert_eq!(report.verdict(), Verdict::Lost);
    assert_eq!(verification.resolve(&report, Action::Dismiss, AUDIT).await.unwrap(), 1);
    assert_eq!(verdict(&db).await, Verdict::Complete);

    rebuild().await;
    assert_eq!(verdict(&db).await, Verdict::Complete, "{advice}");
    assert!(!is_diagnosed().await);
    assert!(!advice.contains("Rebuild, or"), "an unchanged rebuild omits the event again: {advice}");
}
