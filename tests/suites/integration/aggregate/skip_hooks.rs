//! Aggregates with `skip_hooks`, which PostgreSQL saves in one statement.

use futures_util::future::join_all;
use outbox_runtime::{
    TxError,
    aggregate::{NotCancelSafe, SaveError},
    prelude::*,
    testing::loaded,
};
use sea_orm::{EntityTrait as _, NotSet, Set, TransactionTrait as _};

use self::wallet::{Funded, Wallet};
use crate::support::{Kind, TestDb, proxy::Wiretap};

pub mod wallet {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "wallet.funded", version = 1)]
    pub struct Funded {
        pub cents: i64,
    }

    #[aggregate(root = Wallet, name = "wallet", events(Funded), version = revision, skip_hooks)]
    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "wallets")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        #[sea_orm(default_value = 5)]
        pub cents: i64,
        pub revision: i32,
    }

    #[async_trait::async_trait]
    impl ActiveModelBehavior for ActiveModel {
        async fn before_save<C: ConnectionTrait>(self, _: &C, _: bool) -> Result<Self, DbErr> {
            Err(DbErr::Custom("the hook ran".into()))
        }

        async fn before_delete<C: ConnectionTrait>(self, _: &C) -> Result<Self, DbErr> {
            Err(DbErr::Custom("the hook ran".into()))
        }
    }
}

fn open(id: i64) -> Wallet {
    let mut wallet = Wallet::new(wallet::Model { id, cents: 0, revision: 1 });
    fund(&mut wallet, 1);
    wallet
}

fn fund(wallet: &mut Wallet, cents: i64) {
    wallet.cents += cents;
    wallet.emit(Funded { cents });
}

#[databases(sqlite, postgres, mariadb)]
async fn saves_and_deletes_without_running_hooks(db: TestDb) {
    db.create_table(wallet::Entity).await;
    let mut wallet = open(7);
    fund(&mut wallet, 2);
    let inserted = wallet.save(&db.conn).await.unwrap();
    assert_eq!(inserted.events.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [1, 2]);
    fund(&mut wallet, 3);
    let updated = wallet.save(&db.conn).await.unwrap();
    assert_eq!((updated.cents, updated.revision, &*updated.aggregate_id), (6, inserted.revision + 1, "7"));
    // Events without a change, and events that need the stored row, fall back to separate statements.
    wallet.emit(Funded { cents: 0 });
    wallet.save(&db.conn).await.unwrap();
    let mut draft = Wallet::new_draft(wallet::ActiveModel { id: Set(8), cents: NotSet, revision: NotSet });
    let mut other = draft.emit_with(|row| Funded { cents: row.cents }).save(&db.conn).await.unwrap().into_inner();
    assert_eq!(other.revision, 1);
    assert_eq!(db.log().await[4].payload["cents"], 5);
    assert_eq!(db.stored("wallets").await, [2, 5, 5, 2]);
    other.delete(&db.conn).await.unwrap();
    wallet.delete(&db.conn).await.unwrap();
    assert_eq!(db.rows("wallets").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_write_stores_no_event(db: TestDb) {
    db.create_table(wallet::Entity).await;
    let model = open(7).save(&db.conn).await.unwrap().model;
    let mut copies: Vec<_> = (0..8).map(|_| loaded(Wallet::new(model.clone()))).collect();
    copies.iter_mut().for_each(|copy| fund(copy, 1));
    let results = join_all(copies.iter_mut().map(|copy| copy.save(&db.conn))).await;
    let conflicts = results.iter().filter(|result| matches!(result, Err(SaveError::Conflict { .. })));
    assert_eq!(conflicts.count(), 7, "{results:?}");
    assert_eq!(copies.iter().map(|copy| copy.pending().len()).sum::<usize>(), 7);
    let mut duplicate = open(7);
    duplicate.save(&db.conn).await.unwrap_err();
    let tx = db.conn.begin().await.unwrap();
    open(8).save(&NotCancelSafe(&tx)).await.unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(db.stored("wallets").await, [1, 2, 2, 1]);
    copies.into_iter().chain([duplicate]).for_each(Wallet::discard);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn save_all_keeps_generated_keys_and_column_defaults(db: TestDb) {
    db.create_table(wallet::Entity).await;
    for balances in [[Some(1), Some(2), Some(3)], [Some(4), None, Some(6)]] {
        let mut wallets = balances.map(|cents| {
            let row = wallet::ActiveModel { id: NotSet, cents: cents.map_or(NotSet, Set), revision: NotSet };
            let mut wallet = Wallet::new_draft(row);
            wallet.emit_with(|row| Funded { cents: row.cents });
            wallet
        });
        for (saved, cents) in save_all(&mut wallets, &db.conn).await.unwrap().iter().zip(balances) {
            assert_eq!((saved.cents, &saved.aggregate_id), (cents.unwrap_or(5), &saved.id.to_string()));
            assert_eq!(wallet::Entity::find_by_id(saved.id).one(&db.conn).await.unwrap().unwrap(), *saved.model);
        }
    }
    assert_eq!(db.stored("wallets").await, [6, 6, 6, 6]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn save_takes_one_statement_and_save_all_takes_four() {
    let db = TestDb::new(Kind::Postgres).await;
    db.create_table(wallet::Entity).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut wallet = open(101);
    for events in 1..=3 {
        (0..events).for_each(|_| fund(&mut wallet, 1));
        wallet.save(&pool).await.unwrap();
        assert_eq!(tap.take().len(), 1);
    }
    save_all(&mut (1..=100).map(open).collect::<Vec<_>>(), &pool).await.unwrap();
    assert_eq!(tap.take().len(), 4);
    assert_eq!(db.stored("wallets").await, [101, 107, 107, 101]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn key_replaced_by_a_trigger_is_never_used_for_events() {
    let db = TestDb::new(Kind::Postgres).await;
    db.create_table(wallet::Entity).await;
    let mut stored = open(1);
    stored.save(&db.conn).await.unwrap();
    db.run("CREATE FUNCTION rekey() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.id = 1000; RETURN NEW; END'").await;
    db.run("CREATE TRIGGER rekey BEFORE INSERT OR UPDATE ON wallets FOR EACH ROW EXECUTE FUNCTION rekey()").await;
    fund(&mut stored, 1);
    for mut wallet in [stored, open(101)] {
        let error = format!("{:?}", wallet.save(&db.conn).await.unwrap_err());
        assert!(error.contains("a trigger changed the key"), "{error}");
        wallet.discard();
    }
    assert_eq!(db.stored("wallets").await, [1, 1, 1, 1]);
    let mut wallet = Wallet::new_draft(wallet::ActiveModel { id: NotSet, cents: Set(1), revision: NotSet });
    wallet.emit(Funded { cents: 1 });
    assert_eq!(wallet.save(&db.conn).await.unwrap().aggregate_id, "1000");
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn saving_again_after_a_lost_reply_stores_the_event_once() {
    let db = TestDb::new(Kind::Postgres).await;
    db.create_table(wallet::Entity).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut wallet = open(7);
    wallet.save(&pool).await.unwrap();
    fund(&mut wallet, 1);
    wallet.save(&pool).await.unwrap();
    fund(&mut wallet, 1);
    tap.withhold_replies(Some("outbox_events"));
    let (result, ()) = tokio::join!(wallet.save(&pool), async {
        db.until("SELECT count(*) FROM outbox_events", 3).await;
        // The commit can be visible before the proxy has received its reply.
        tap.wait_for_withheld(1).await;
        tap.lose_reply();
    });
    assert!(matches!(result, Err(SaveError::Tx(TxError::Commit(_)))), "{result:?}");
    drop(wallet.save(&pool).await);
    assert_eq!(db.stored("wallets").await, [1, 3, 3, 1]);
    wallet.discard();
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn undecodable_row_is_reported_as_committed() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("CREATE TABLE wallets (id bigint PRIMARY KEY, cents bigint, revision integer)").await;
    let without_cents = |id| {
        let mut wallet = Wallet::new_draft(wallet::ActiveModel { id: Set(id), cents: NotSet, revision: NotSet });
        wallet.emit(Funded { cents: 1 });
        wallet
    };
    let mut wallet = without_cents(1);
    let error = format!("{:#}", anyhow::Error::from(wallet.save(&db.conn).await.unwrap_err()));
    assert!(error.contains("was committed") && error.contains("cents"), "{error}");
    assert!(matches!(wallet.save(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));
    assert_eq!(db.stored("wallets").await, [1; 4]);

    let tx = db.begin().await;
    assert!(matches!(without_cents(2).save(&tx).await, Err(SaveError::Db { .. })));
    let _ = tx.commit().await;
    assert_eq!(db.stored("wallets").await, [1; 4]);
}
