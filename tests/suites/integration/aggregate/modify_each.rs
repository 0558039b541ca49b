//! `modify_each` calls a method on every matching root, in pages by key.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use outbox_runtime::{
    StoreError, TxError,
    admin::unstable::logged_error,
    aggregate::{LoadError, ModifyEach, ModifyEachError, Page, Progress, SaveError, find_cause},
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        cart::{self, Cart, CartId},
        ledger::{self, Wallet},
        seat::{self, Seat, SeatTaken},
        tally::{self, Tally},
    },
    wait::within,
};
use sea_orm::{
    ColumnTrait as _, Condition, ConnectionTrait as _, EntityTrait as _, QueryFilter as _, QueryOrder as _,
    QuerySelect as _, sea_query::Expr,
};
use tokio::sync::Notify;

use super::{in_tx, pending_events::LogBuffer};
use crate::aggregate::fixtures::guarded::{
    Guarded as _,
    plain::{self, Plain},
};

/// Inserts the tallies from 1 to `count` without events, and a checkpoint at 0.
async fn insert_tallies(db: &TestDb, count: i64) {
    db.create_table(tally::Entity).await;
    let rows: Vec<_> = (1..=count).map(|id| format!("({id}, 0, false)")).collect();
    db.run(&format!("INSERT INTO tallies (id, total, paid) VALUES {}", rows.join(", "))).await;
    create_checkpoint(db).await;
}

async fn create_checkpoint(db: &TestDb) {
    db.run("CREATE TABLE checkpoints (last_id BIGINT NOT NULL, rejected BIGINT NOT NULL)").await;
    db.run("INSERT INTO checkpoints VALUES (0, 0)").await;
}

async fn store_key(page: Page<i64>, tx: &Tx) -> anyhow::Result<()> {
    let sql = format!(
        "UPDATE checkpoints SET last_id = {}, rejected = rejected + {} WHERE last_id = {}",
        page.last_key,
        page.rejections.len(),
        page.previous_key.unwrap_or(0)
    );
    anyhow::ensure!(tx.execute_unprepared(&sql).await?.rows_affected() == 1, "the stored key has changed");
    Ok(())
}

async fn stored_key(db: &TestDb) -> i64 {
    db.count("SELECT last_id FROM checkpoints").await
}

/// Raises every tally by 1, in pages of two.
fn raise_all(db: &TestDb) -> ModifyEach<'_, Tally> {
    Tally::modify_each(&db.conn, tally::Entity::find(), |tally| tally.raise(1)).page_size(2)
}

async fn totals(db: &TestDb) -> Vec<i64> {
    let tallies = Tally::read_all(&db.conn, tally::Entity::find()).await.unwrap();
    tallies.iter().map(|tally| tally.total).collect()
}

async fn logged_ids(db: &TestDb) -> Vec<String> {
    db.log().await.into_iter().map(|event| event.aggregate_id).collect()
}

fn rejected_keys(progress: &Progress<i64>) -> Vec<i64> {
    progress.rejections.iter().map(|rejection| rejection.key).collect()
}

fn halted_at(error: &ModifyEachError<i64>) -> Option<i64> {
    let ModifyEachError::Stopped { progress, .. } = error else { panic!("{error:?}") };
    assert_eq!(progress.rejected, 0);
    progress.last_key
}

#[databases(sqlite)]
async fn log_has_only_the_key_of_a_rejected_row(db: TestDb) {
    insert_tallies(&db, 1).await;
    let logs = LogBuffer::default();
    let writer = logs.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).finish();
    let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);
    let reject = |_: &mut Tally| Err::<(), _>(anyhow::anyhow!("invalid address ada@example.com"));
    let progress = Tally::modify_each(&db.conn, tally::Entity::find(), reject).await.unwrap();
    assert_eq!(progress.rejections[0].error.to_string(), "invalid address ada@example.com");
    let output = logs.take();
    assert!(output.contains("key=1") && !output.contains("ada@"), "{output}");
}

#[databases(postgres, mariadb)]
async fn logged_database_error_quotes_no_value(db: TestDb) {
    db.run("CREATE TABLE ages (age integer)").await;
    let source = db.conn.execute_unprepared("INSERT INTO ages VALUES ('ada@example.com')").await.unwrap_err();
    assert!(source.to_string().contains("ada@"), "{source}");
    let logged = logged_error(&StoreError::from(source));
    assert!(logged.starts_with("database error ") && !logged.contains("ada@"), "{logged}");
}

#[databases(sqlite, postgres, mariadb)]
async fn visits_each_match_once_although_the_method_changes_the_filtered_column(db: TestDb) {
    insert_tallies(&db, 6).await;
    db.run("UPDATE tallies SET paid = true WHERE id = 3").await;
    let unpaid = tally::Entity::find().filter(tally::Column::Paid.eq(false));
    let reports = Mutex::new(Vec::new());
    let progress = Tally::modify_each(&db.conn, unpaid.clone(), Tally::pay)
        .page_size(2)
        .on_progress(|progress| reports.lock().unwrap().push((progress.accepted, progress.last_key)))
        .await
        .unwrap();
    assert_eq!((progress.accepted, progress.rejected), (5, 0));
    assert_eq!(*reports.lock().unwrap(), [(2, Some(2)), (4, Some(5)), (5, Some(6))]);
    assert_eq!(logged_ids(&db).await, ["1", "2", "4", "5", "6"]);

    let again = Tally::modify_each(&db.conn, unpaid, Tally::pay).await.unwrap();
    assert_eq!((again.accepted, again.last_key), (0, None));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn or_filters_are_paged(db: TestDb) {
    insert_tallies(&db, 3).await;
    let any = Condition::any().add(tally::Column::Id.eq(1)).add(tally::Column::Id.eq(3));
    for query in [tally::Entity::find().filter(any), tally::Entity::find().filter(Expr::cust("id = 1 OR id = 3"))] {
        let progress = Tally::modify_each(&db.conn, query, |tally| tally.raise(1)).page_size(1).await.unwrap();
        assert_eq!(progress.accepted, 2);
    }
    assert_eq!(totals(&db).await, [2, 0, 2]);
}

#[databases(postgres, mariadb)]
async fn page_waits_for_live_changes_and_applies_the_filter_again(db: TestDb) {
    insert_tallies(&db, 3).await;
    let locked = Notify::new();
    let live = in_tx(&db, async |tx: &Tx| {
        Tally::modify(tx, 1, Tally::pay).await?;
        Tally::modify(tx, 2, |tally| tally.raise(10)).await?;
        locked.notify_one();
        let waiting = db.by_kind(
            "",
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
            "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
             ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
        );
        db.until(waiting, 1).await;
        Ok(())
    });
    let bulk = async {
        within(locked.notified()).await;
        let unpaid = tally::Entity::find().filter(tally::Column::Paid.eq(false));
        Tally::modify_each(&db.conn, unpaid, |tally| tally.raise(1)).page_size(2).await
    };
    let (changed, progress) = tokio::join!(live, bulk);
    changed.unwrap();
    assert_eq!(progress.unwrap().accepted, 2);
    assert_eq!(totals(&db).await, [0, 11, 1]);
    let events = db.log().await.into_iter().filter(|event| event.aggregate_id == "2");
    assert_eq!(events.map(|event| event.payload["total"].as_i64().unwrap()).collect::<Vec<_>>(), [10, 11]);
}

#[databases(sqlite, postgres, mariadb)]
async fn stored_key_commits_with_its_page(db: TestDb) {
    insert_tallies(&db, 5).await;
    let failing = raise_all(&db).before_commit(async |page, tx| {
        let last_key = page.last_key;
        store_key(page, tx).await?;
        anyhow::ensure!(last_key < 4, "interrupted");
        Ok(())
    });
    let error = failing.await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "`modify_each` on aggregate `tally` stopped; if `before_commit` stores the key, read it again before resuming"
    );
    assert_eq!((halted_at(&error), stored_key(&db).await), (Some(2), 2));
    assert_eq!(totals(&db).await, [1, 1, 0, 0, 0]);

    let resume = || raise_all(&db).resume_after(Some(2)).before_commit(store_key);
    assert_eq!(resume().await.unwrap().accepted, 3);
    // A second replica has read the same key.
    assert_eq!(halted_at(&resume().await.unwrap_err()), Some(2));
    assert_eq!(totals(&db).await, [1; 5]);
    assert_eq!(db.stored("tallies").await, [5; 4]);

    let finished = raise_all(&db).resume_after(Some(5)).await.unwrap();
    assert_eq!((finished.accepted, finished.last_key), (0, Some(5)));
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault"]
async fn unknown_commit_stops_the_call(db: TestDb) {
    insert_tallies(&db, 3).await;
    let _fault = arm(FaultPoint::AfterCommit, Fault::Error, 1);
    let error = raise_all(&db).before_commit(store_key).await.unwrap_err();
    assert!(matches!(find_cause::<TxError>(&error), Some(TxError::Commit(_))), "{error:?}");
    assert_eq!((halted_at(&error), stored_key(&db).await), (None, 2));
    assert_eq!(totals(&db).await, [1, 1, 0]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn pause_holds_no_locks_and_can_be_cancelled(db: TestDb) {
    insert_tallies(&db, 5).await;
    let conn = db.conn.clone();
    let task = tokio::spawn(async move {
        let call = Tally::modify_each(&conn, tally::Entity::find(), |tally| tally.raise(1));
        call.page_size(2).pause(Duration::MAX).before_commit(store_key).await
    });
    db.until("SELECT last_id FROM checkpoints", 2).await;
    db.run("UPDATE tallies SET paid = true").await;
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());
    assert_eq!(totals(&db).await, [1, 1, 0, 0, 0]);

    let pause = Duration::from_millis(50);
    let started = Instant::now();
    assert_eq!(raise_all(&db).resume_after(Some(2)).pause(pause).await.unwrap().accepted, 3);
    assert!(started.elapsed() >= pause);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rows_inserted_at_the_end_do_not_prolong_the_call(db: TestDb) {
    insert_tallies(&db, 3).await;
    let call = raise_all(&db).before_commit(async |page, tx| {
        Tally::open(page.last_key + 10, 0).save(tx).await?;
        Ok(())
    });
    assert_eq!(call.await.unwrap().last_key, Some(3));
    assert_eq!(totals(&db).await, [1, 1, 1, 0, 0]);
}

#[databases(sqlite, postgres, mariadb)]
async fn rejection_discards_only_the_changes_of_its_row(db: TestDb) {
    insert_tallies(&db, 5).await;
    let method = |tally: &mut Tally| {
        tally.raise(1);
        anyhow::ensure!(!(2..=4).contains(&tally.id), "not allowed");
        Ok(())
    };
    let call = Tally::modify_each(&db.conn, tally::Entity::find(), method);
    let progress = call.page_size(2).before_commit(store_key).await.unwrap();
    assert_eq!((progress.accepted, rejected_keys(&progress)), (2, vec![2, 3, 4]));
    assert_eq!(progress.rejections[0].error.to_string(), "not allowed");
    assert_eq!(totals(&db).await, [1, 0, 0, 0, 1]);
    assert_eq!(logged_ids(&db).await, ["1", "5"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn progress_lists_a_limited_number_of_rejections_and_the_hook_receives_all(db: TestDb) {
    insert_tallies(&db, 150).await;
    let call = Tally::modify_each(&db.conn, tally::Entity::find(), |_| Err::<(), _>("not allowed"));
    let progress = call.before_commit(store_key).await.unwrap();
    assert_eq!((progress.rejected, progress.rejections.len()), (150, 100));
    assert_eq!(db.count("SELECT rejected FROM checkpoints").await, 150);
}

#[databases(sqlite, postgres, mariadb)]
async fn rows_that_fail_to_load_or_save_are_rejected(db: TestDb) {
    db.run("CREATE TABLE tallies (id BIGINT PRIMARY KEY, total BIGINT CHECK (total < 10), paid BOOLEAN)").await;
    db.run("INSERT INTO tallies VALUES (1, 0, true), (2, NULL, true), (3, 0, true), (4, 0, true), (5, 9, true)").await;
    create_checkpoint(&db).await;
    let progress = raise_all(&db).page_size(5).before_commit(store_key).await.unwrap();
    assert_eq!((progress.accepted, rejected_keys(&progress)), (3, vec![2, 5]));
    assert!(progress.rejections[0].error.is::<LoadError>());
    assert!(progress.rejections[1].error.is::<SaveError>());
    assert_eq!(logged_ids(&db).await, ["1", "3", "4"]);
    assert_eq!(db.count("SELECT count(*) FROM tallies WHERE total = 1").await, 3);
    assert_eq!(db.count("SELECT rejected FROM checkpoints WHERE last_id = 5").await, 2);
}

#[databases(sqlite, extended(postgres))]
async fn deferred_constraint_rejects_its_row(db: TestDb) {
    let total = "total BIGINT REFERENCES tallies (id) DEFERRABLE INITIALLY DEFERRED";
    db.run(&format!("CREATE TABLE tallies (id BIGINT PRIMARY KEY, {total}, paid BOOLEAN)")).await;
    db.run("INSERT INTO tallies VALUES (1, 3, true), (2, 1, true), (3, 1, true)").await;
    assert_eq!(rejected_keys(&raise_all(&db).await.unwrap()), [1]);
    assert_eq!(totals(&db).await, [3, 2, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn entity_hook_rejects_its_row(db: TestDb) {
    db.create_table(plain::Entity).await;
    db.run("INSERT INTO guarded_plain VALUES (1, '', 1), (2, '', 1), (3, '', 1)").await;
    let touch = |root: &mut Plain| {
        let directive = if root.id == 2 { "after_save Custom" } else { "touched" };
        root.touch(directive);
    };
    let progress = Plain::modify_each(&db.conn, plain::Entity::find(), touch).await.unwrap();
    assert_eq!(rejected_keys(&progress), [2]);
    assert_eq!(logged_ids(&db).await, ["1", "3"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_of_the_database_rejects_no_row(db: TestDb) {
    insert_tallies(&db, 3).await;
    db.run("ALTER TABLE outbox_sequences RENAME TO misplaced").await;
    assert_eq!(halted_at(&raise_all(&db).before_commit(store_key).await.unwrap_err()), None);
    assert_eq!(stored_key(&db).await, 0);

    let closed = db.connect().await;
    closed.close_by_ref().await.unwrap();
    let call = Tally::modify_each(&closed, tally::Entity::find(), Tally::pay).resume_after(Some(1));
    let error = call.await.unwrap_err();
    assert_eq!(halted_at(&error), Some(1));
    assert!(error.to_string().ends_with("continue with `resume_after(Some(1))`"), "{error}");
}

/// The databases sort these names in different orders.
#[databases(sqlite, postgres, mariadb)]
async fn composite_keys_are_visited_and_resumed_in_the_order_of_the_database(db: TestDb) {
    db.create_table(seat::Entity).await;
    db.run("INSERT INTO seats VALUES ('a', 2, ''), ('a', 10, ''), ('B', 1, ''), ('B', 9, ''), ('c/d', 1, '')").await;
    let seats = Seat::read_all(&db.conn, seat::Entity::find()).await.unwrap();
    let keys: Vec<_> = seats.iter().map(|seat| (seat.show.clone(), seat.number)).collect();
    let visited = Mutex::new(Vec::new());
    let take = |seat: &mut Seat| {
        visited.lock().unwrap().push((seat.show.clone(), seat.number));
        seat.emit(SeatTaken { by: "Ada".into() });
    };
    let call = Seat::modify_each(&db.conn, seat::Entity::find(), take);
    let progress = call.page_size(2).resume_after(keys.first().cloned()).await.unwrap();
    assert_eq!(progress.last_key.as_ref(), keys.last());
    assert_eq!(*visited.lock().unwrap(), keys[1..]);
    assert_eq!(db.rows("outbox_events").await, 4);
}

#[databases(sqlite, postgres, mariadb)]
async fn root_that_a_join_repeats_is_modified_once_with_its_children(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("INSERT INTO carts VALUES ('a', ''), ('b', ''), ('c', '')").await;
    db.run("INSERT INTO cart_lines (cart_id, sku) VALUES ('a', 'x'), ('a', 'y'), ('a', 'z'), ('c', 'x')").await;
    let add_count = |cart: &mut Cart| {
        let sku = cart.lines.len().to_string();
        cart.add(&sku);
    };
    let with_lines = cart::Entity::find().inner_join(cart::line::Entity);
    let progress = Cart::modify_each(&db.conn, with_lines, add_count).page_size(2).await.unwrap();
    assert_eq!((progress.accepted, progress.last_key), (2, Some(CartId("c".into()))));
    assert_eq!(db.texts("SELECT sku FROM cart_lines ORDER BY cart_id, id").await, ["x", "y", "z", "3", "x", "1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shared_sequence_has_no_gap_for_a_rejected_row(db: TestDb) {
    db.run("CREATE TABLE wallets (id BIGINT PRIMARY KEY, cents BIGINT CHECK (cents < 10))").await;
    db.run("INSERT INTO wallets VALUES (1, 0), (2, 9), (3, 0)").await;
    let book = |wallet: &mut Wallet| {
        wallet.book(1);
    };
    let progress = Wallet::modify_each(&db.conn, ledger::Entity::find(), book).await.unwrap();
    assert_eq!(rejected_keys(&progress), [2]);
    assert_eq!(db.log().await.iter().map(|event| event.sequence).collect::<Vec<_>>(), [1, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn order_limit_offset_and_nested_calls_are_refused(db: TestDb) {
    insert_tallies(&db, 2).await;
    let all = tally::Entity::find;
    for query in [all().order_by_asc(tally::Column::Total), all().limit(1), all().offset(1)] {
        let error = Tally::modify_each(&db.conn, query, Tally::pay).await.unwrap_err();
        assert!(error.to_string().contains("the query has an order, limit or offset"), "{error}");
    }
    let nested = in_tx(&db, async |_: &Tx| Ok(raise_all(&db).await)).await.unwrap();
    assert!(matches!(nested, Err(ModifyEachError::Refused { .. })), "{nested:?}");
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn page_in_which_every_row_fails_stops_the_call_unless_it_is_small(db: TestDb) {
    db.run("CREATE TABLE tallies (id BIGINT PRIMARY KEY, total BIGINT CHECK (total < 1), paid BOOLEAN)").await;
    let rows: Vec<_> = (1..=12).map(|id| format!("({id}, 0, false)")).collect();
    db.run(&format!("INSERT INTO tallies VALUES {}", rows.join(", "))).await;
    create_checkpoint(&db).await;
    let error = raise_all(&db).page_size(10).before_commit(store_key).await.unwrap_err();
    assert_eq!((halted_at(&error), stored_key(&db).await), (None, 0));
    let progress = raise_all(&db).page_size(9).before_commit(store_key).await.unwrap();
    assert_eq!((progress.rejected, stored_key(&db).await), (12, 12));
}

mod login {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[aggregate(root = Login, name = "paged_login")]
    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "logins")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false, select_as = "text")]
        pub name: String,
        pub visits: i32,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[databases(postgres)]
async fn text_key_is_compared_in_the_type_of_its_column(db: TestDb) {
    db.run("CREATE EXTENSION citext").await;
    for key in [r#"citext COLLATE "C""#, "char(2)", "varchar(2)"] {
        db.run(&format!("CREATE TABLE logins (name {key} PRIMARY KEY, visits integer DEFAULT 0)")).await;
        db.run("INSERT INTO logins VALUES ('aa'), ('BB'), ('cc'), ('DD')").await;
        // The statements that another pool has prepared belong to the previous table.
        let pool = db.connect_with(2).await;
        for size in [1, 100] {
            let call = login::Login::modify_each(&pool, login::Entity::find(), |login| login.visits += 1);
            assert_eq!(call.page_size(size).await.unwrap().accepted, 4, "{key}");
        }
        assert_eq!(db.count("SELECT count(*) FROM logins WHERE visits = 2").await, 4, "{key}");
        db.run("DROP TABLE logins").await;
    }
}

#[databases(postgres)]
async fn row_level_security_is_refused_unless_the_pool_selects_a_tenant(db: TestDb) {
    insert_tallies(&db, 3).await;
    db.run("ALTER TABLE tallies ENABLE ROW LEVEL SECURITY").await;
    db.with_role(async |url| {
        let raise = async |options: &str| {
            let pool = sea_orm::Database::connect(format!("{url}{options}")).await.unwrap();
            let call = Tally::modify_each(&pool, tally::Entity::find(), |tally| tally.raise(1));
            call.await.map(|progress| progress.accepted)
        };
        let assert_refused = async |part: &str| {
            let error = raise("").await.unwrap_err();
            assert!(
                matches!(error, ModifyEachError::RowSecurity { .. }) && error.to_string().contains(part),
                "{error:?}"
            );
        };
        assert_refused("no policy allows `SELECT`").await;
        db.run("CREATE POLICY readable ON tallies FOR SELECT USING (true)").await;
        assert_refused("no policy allows `UPDATE`").await;

        db.run("CREATE POLICY own ON tallies USING (id::text = current_setting('app.tenant', true))").await;
        assert_refused("the policy `own`").await;
        assert_eq!(raise("&options[app.tenant]=2").await.unwrap(), 1);
        assert_eq!(raise("&options[app.tenant]=empty").await.unwrap(), 0);

        // A shared row does not show that the others are visible.
        db.run("CREATE POLICY shared ON tallies USING (id = 1)").await;
        assert_refused("set `app.tenant`").await;
        db.run("DROP POLICY own ON tallies").await;
        assert_eq!(raise("").await.unwrap(), 1);
    })
    .await;
    assert_eq!(totals(&db).await, [1, 1, 0]);
}
