//! A root holds plain values, and its events cannot contradict the row that it writes.

use std::sync::atomic::{AtomicU32, Ordering};

use outbox_runtime::{
    aggregate::{NotCancelSafe, SaveError},
    assert_emitted,
    prelude::*,
    testing::{loaded, preview},
};
use outbox_test_support::{
    Failed, TestDb,
    fixtures::{
        self,
        account::{Account, Credited},
        cart::{self, Cart},
        customer::{Customer, CustomerRegistered},
        tally::{Closed, Opened, Paid, Tally},
    },
};
use sea_orm::{
    ColumnTrait as _, EntityTrait as _, QueryFilter as _, SqlErr, TransactionSession as _, TransactionTrait as _,
};

use self::sample::Status;

/// An entity in the compact format that `sea-orm-cli` generates. Its model has no `PartialEq`.
pub mod sample {
    use sea_orm::{Iterable as _, Set, entity::prelude::*};

    #[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
    #[sea_orm(rs_type = "i32", db_type = "Integer")]
    pub enum Status {
        New = 0,
        Paid = 1,
    }

    #[derive(Clone, Debug, DeriveEntityModel)]
    #[sea_orm(table_name = "samples")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub status: Status,
        pub note: Option<String>,
        pub weight: Option<f64>,
        /// The columns that were `Set` in the last call of `before_save`.
        pub written: String,
        #[sea_orm(ignore)]
        pub scratch: i32,
    }

    #[derive(Copy, Clone, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    /// Increments the key if the note is "rekey".
    fn rekey(mut row: ActiveModel) -> ActiveModel {
        if row.note.try_as_ref().is_some_and(|note| note.as_deref() == Some("rekey")) {
            row.id = Set(row.id.as_ref() + 1);
        }
        row
    }

    #[async_trait::async_trait]
    impl ActiveModelBehavior for ActiveModel {
        async fn before_save<C: ConnectionTrait>(mut self, _: &C, _insert: bool) -> Result<Self, DbErr> {
            let columns: Vec<_> = Column::iter().filter(|column| self.get(*column).is_set()).collect();
            self.written = Set(format!("{columns:?}"));
            Ok(rekey(self))
        }

        async fn before_delete<C: ConnectionTrait>(self, _: &C) -> Result<Self, DbErr> {
            Ok(rekey(self))
        }
    }
}

#[aggregate(name = "lab_sample", events(Opened, Paid), reads(Closed), event_derives(Clone, PartialEq), silent(scratch))]
#[derive(Clone, Debug)]
pub struct Sample {
    row: sample::Model,
}

impl Sample {
    fn pay(&mut self) -> bool {
        if self.status == Status::Paid {
            return false;
        }
        self.status = Status::Paid;
        self.emit(Paid { total: 1 });
        true
    }
}

fn row(id: i64) -> sample::Model {
    sample::Model { id, status: Status::New, note: None, weight: None, written: String::new(), scratch: 0 }
}

async fn stored_sample(db: &TestDb) -> Sample {
    db.create_table(sample::Entity).await;
    let mut sample = Sample::new(row(1));
    sample.save(&db.conn).await.unwrap();
    sample
}

#[track_caller]
fn assert_conflict<T: std::fmt::Debug>(result: Result<T, SaveError>) {
    assert!(matches!(result, Err(SaveError::Conflict { .. })), "{result:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn guard_fires_on_a_loaded_root(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    assert!(sample.pay());
    sample.save(&db.conn).await.unwrap();
    assert!(!super::in_tx(&db, async |tx: &Tx| Ok(Sample::load(tx, 1).await?.pay())).await.unwrap());
}

#[databases(sqlite, postgres, mariadb)]
async fn root_found_by_condition_has_its_children_and_deletes_a_removed_one(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut cart = Cart::open("c", "ana");
    cart.add("pen");
    cart.add("ink");
    cart.save(&db.conn).await.unwrap();
    transact(&db.conn, async |tx: &Tx| -> Result<(), SaveError> {
        let mut cart = Cart::load_one(tx, cart::Entity::find().filter(cart::Column::Owner.eq("ana"))).await?.unwrap();
        assert_eq!(cart.lines.len(), 2);
        cart.lines.retain(|line| line.sku != "pen");
        cart.save(tx).await?;
        assert_eq!(cart.lines.len(), 1);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.texts("SELECT sku FROM cart_lines").await, ["ink"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn creating_an_existing_key_is_a_unique_violation(db: TestDb) {
    stored_sample(&db).await.discard();
    let error = sea_orm::DbErr::from(Sample::new(row(1)).emit(Opened { total: 0 }).save(&db.conn).await.unwrap_err());
    assert!(matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{error}");
    assert_eq!(db.stored("samples").await, [1, 0, 0, 0]);
}

#[databases(sqlite, postgres, mariadb)]
async fn updating_a_missing_row_does_not_create_it(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    db.run("DELETE FROM samples").await;
    sample.pay();
    assert!(matches!(sample.save(&db.conn).await, Err(SaveError::NotFound { .. })));
    assert_eq!(db.stored("samples").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn changed_model_is_stored_with_its_event_or_not_at_all(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    let changed = sample::Model { status: Status::Paid, ..(*sample).clone() };
    let paid = "SELECT count(*) FROM samples WHERE status = 1";
    for mut root in [Sample::new(changed.clone()), loaded(Sample::new(changed.clone())).unwrap()] {
        root.emit(Paid { total: 1 }).save(&db.conn).await.unwrap_err();
    }
    assert_eq!((db.count(paid).await, db.rows("outbox_events").await), (0, 0));
    *sample = changed;
    sample.emit(Paid { total: 1 }).save(&db.conn).await.unwrap();
    assert_eq!((db.count(paid).await, db.rows("outbox_events").await), (1, 1));
}

#[test]
fn deferred_payload_describes_the_created_row_despite_later_changes() {
    let mut customer = Customer::register("Ana");
    customer.name = "Bo".into();
    let customer = preview(customer).unwrap();
    assert!(customer.id > 0);
    assert_emitted!(customer, [CustomerRegistered { id: customer.id, name: "Ana".into() }]);
    customer.discard();
}

#[test]
#[should_panic(expected = "preview")]
fn assertion_on_a_deferred_payload_fails() {
    let customer = Customer::register("Ana");
    assert_emitted!(customer, [CustomerRegistered { id: 7, name: "Ana".into() }]);
}

#[databases(sqlite, postgres, mariadb)]
async fn enum_is_emitted_as_its_variant_unless_that_is_only_read(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    let event = SampleEvent::Paid(Paid { total: 3 });
    sample.emit(event.clone());
    assert_emitted!(sample, [event]);
    sample.emit(SampleEvent::Closed(Closed { total: 3 }));
    let error = sample.save(&db.conn).await.unwrap_err();
    let SaveError::Payload { event_type: "tally.closed", event_id, .. } = error else { panic!("{error:?}") };
    assert_eq!(db.rows("outbox_events").await, 0);
    assert!(sample.retract(event_id));
    sample.save(&db.conn).await.unwrap();
    assert_eq!(db.log().await[0].decode::<SampleEvent>(), [event]);
}

#[databases(sqlite, postgres, mariadb)]
async fn hooks_receive_only_changed_columns_and_ignored_fields_reset(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    assert_eq!(sample.written, "[Id, Status, Note, Weight, Written]");
    for (note, written) in [(Some("a"), "[Note]"), (Some("a"), "[]"), (None, "[Note]")] {
        sample.note = note.map(str::to_owned);
        sample.scratch = 7;
        // Without an event, the save of an unchanged row would run no hooks.
        sample.emit(Opened { total: 0 });
        sample.save(&db.conn).await.unwrap();
        assert_eq!((sample.note.as_deref(), sample.written.as_str(), sample.scratch), (note, written, 0));
    }
}

/// The other databases cannot store NaN.
#[databases(postgres)]
async fn nan_is_neither_a_change_nor_a_conflict(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    sample.weight = Some(f64::NAN);
    for written in ["[Weight]", "[]"] {
        sample.emit(Opened { total: 0 });
        assert_eq!(sample.save(&db.conn).await.unwrap().written, written);
        assert!(sample.weight.unwrap().is_nan());
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hook_cannot_redirect_a_write_to_another_row(db: TestDb) {
    let mut sample = stored_sample(&db).await;
    Sample::new(row(2)).save(&db.conn).await.unwrap();
    sample.note = Some("rekey".into());
    assert!(matches!(sample.save(&db.conn).await, Err(SaveError::Key { .. })));
    assert!(matches!(sample.delete(&db.conn).await, Err(SaveError::Key { .. })));
    assert_eq!(db.count("SELECT count(*) FROM samples WHERE note IS NULL").await, 2);
}

#[databases(sqlite, postgres, mariadb)]
async fn root_that_outlives_its_lock_conflicts_even_without_changes(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let load = async |tx: &Tx| -> Result<Tally, Failed> { Ok(Tally::load(tx, 1).await?) };
    let mut stale = transact(&db.conn, load).await.unwrap();
    db.run("UPDATE tallies SET total = 5").await;
    stale.close();
    assert_conflict(stale.save(&db.conn).await);
    assert_conflict(stale.delete(&db.conn).await);
    let tx = db.begin().await;
    assert_conflict(stale.save(&NotCancelSafe(&tx)).await);
    tx.commit().await.unwrap();
    let joined = transact(&db.conn, async |tx: &Tx| {
        // Another root's lock does not make this one current.
        Tally::load(tx, 1).await?.discard();
        stale.clone().save(tx).await
    });
    assert_conflict(joined.await);
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn save_makes_other_copies_in_its_transaction_stale(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    for case in ["clone", "second load", "released savepoint", "rolled-back savepoint"] {
        let work =
            transact_with(&db.conn, TxPolicy::default().max_attempts(1), async |tx: &Tx| -> Result<(), Failed> {
                let mut stale = Tally::load(tx, 1).await?;
                let savepoint = if case.ends_with("savepoint") { Some(tx.begin().await?) } else { None };
                let inner = savepoint.as_ref().unwrap_or(tx);
                let mut other = if case == "clone" { stale.clone() } else { Tally::load(inner, 1).await? };
                other.raise(1);
                other.save(inner).await?;
                match savepoint {
                    Some(savepoint) if case == "released savepoint" => savepoint.commit().await?,
                    Some(savepoint) => {
                        stale = Tally::load(&savepoint, 1).await?;
                        savepoint.rollback().await?;
                    }
                    None => {}
                }
                stale.close();
                stale.save(tx).await?;
                Ok(())
            });
        let outcome = work.await;
        if case == "rolled-back savepoint" {
            assert!(matches!(outcome, Err(Failed::Save(SaveError::Conflict { .. }))), "{case}: {outcome:?}");
        } else {
            assert!(
                matches!(&outcome, Err(Failed::Save(SaveError::Refused(why))) if why.contains("on one root")),
                "{case}: {outcome:?}"
            );
        }
    }
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn save_all_refuses_two_copies_of_one_row(db: TestDb) {
    let sample = stored_sample(&db).await;
    let mut copies = [sample.clone(), sample];
    assert!(copies.iter_mut().all(Sample::pay));
    assert!(matches!(save_all(&mut copies, &db.conn).await, Err(SaveError::Key { .. })));
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn events_alone_advance_the_version_which_cannot_be_assigned(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut account = Account::open(1);
    account.save(&db.conn).await.unwrap();
    let mut stale = account.clone();
    assert_eq!(account.emit(Credited { cents: 0 }).save(&db.conn).await.unwrap().revision, 2);
    assert_conflict(stale.emit(Credited { cents: 0 }).save(&db.conn).await);
    stale.revision = 2;
    let error = stale.save(&db.conn).await.unwrap_err();
    assert!(
        matches!(&error, SaveError::Invalid(why) if why.contains("version column"))
            && error.to_string().contains("expect_version"),
        "{error}"
    );
    assert_eq!(db.stored("accounts").await, [1; 4]);
}

/// SQLite has no row locks.
#[databases(postgres, mariadb)]
async fn events_alone_lock_the_row(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 0);
    tally.save(&db.conn).await.unwrap();
    let unlocked = "SELECT 'row' FROM tallies FOR UPDATE SKIP LOCKED";
    let tx = db.begin().await;
    tally.close();
    tally.save(&NotCancelSafe(&tx)).await.unwrap();
    assert!(db.texts(unlocked).await.is_empty());
    tx.commit().await.unwrap();
    assert_eq!(db.texts(unlocked).await, ["row"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn expected_version_applies_to_one_save_and_is_not_retried(db: TestDb) {
    fixtures::create_tables(&db).await;
    assert_conflict(Account::open(1).expect_version(1).save(&db.conn).await);
    let mut account = Account::open(1);
    account.save(&db.conn).await.unwrap();
    let stale = account.clone();
    account.balance_cents = 1;
    account.expect_version(1).save(&db.conn).await.unwrap();
    account.balance_cents = 2;
    assert_eq!(account.save(&db.conn).await.unwrap().revision, 3);
    // Only the database can detect the mismatch of `stale`.
    for (root, is_delete) in [(&account, false), (&account, true), (&stale, false), (&stale, true)] {
        let runs = AtomicU32::new(0);
        let work = transact(&db.conn, async |tx: &Tx| {
            runs.fetch_add(1, Ordering::SeqCst);
            let mut root = root.clone();
            root.expect_version(1).credit(1);
            if is_delete { root.delete(tx).await.map(drop) } else { root.save(tx).await.map(drop) }
        });
        assert_conflict(work.await);
        assert_eq!(runs.into_inner(), 1);
    }
    assert_eq!(db.stored("accounts").await, [1, 0, 0, 0]);
}
