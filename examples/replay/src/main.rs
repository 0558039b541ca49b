//! Rebuilds an incorrect read model from the event log while new events arrive, and then adds another one.
//!
//! ```text
//! cargo run -p replay
//!
//! accounts ── paid_in, paid_out ─► log ─► balances (buggy handler, then fixed handler)
//!                                   └──── Replay::rebuild ─► balances, starting at the first event
//! ```
//!
//! Fixing a handler does not correct the data that it has already written. `Replay::rebuild` resets the read model and
//! applies the log again. The live consumer keeps running: it parks new events and applies them in order afterwards.
//!
//! A new read model needs no replay, because the database transport starts its consumer at the beginning of the log.
//!
//! See `balance` for the read model and `book/src/replay.md` for details.
#![allow(missing_docs, unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod balance;

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{
    prelude::*,
    replay::{Replay, Selection},
    transport::StartFrom,
};
use sea_orm::{Database, Schema, Set, entity::prelude::*, sea_query::Query};
use tokio::time::timeout;
use tracing_subscriber::filter::LevelFilter;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "account.paid_in", version = 1)]
pub struct PaidIn {
    pub cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "account.paid_out", version = 1)]
pub struct PaidOut {
    pub cents: i64,
}

#[aggregate(root = Account, name = "account", events(PaidIn, PaidOut))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "accounts")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// Deposits 5.00 into one of three accounts if `number` is even, and withdraws 2.00 otherwise.
async fn pay(db: &DatabaseConnection, number: i64) -> Result<(), BoxError> {
    transact(db, TxPolicy::default(), async move |tx| {
        let id = number % 3 + 1;
        let open = || Account::new(ActiveModel { id: Set(id), cents: Set(0) });
        let mut account = Account::find(tx, id).await?.unwrap_or_else(open);
        if number % 2 == 0 {
            account.cents = Set(account.cents.as_ref() + 500);
            account.emit(PaidIn { cents: 500 });
        } else {
            account.cents = Set(account.cents.as_ref() - 200);
            account.emit(PaidOut { cents: 200 });
        }
        account.save(tx).await?;
        Ok(())
    })
    .await
}

/// The handler of the read model that is added last.
async fn record_withdrawal(event: PaidOut, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute(Query::insert().into_table("withdrawals").columns(["cents"]).values([event.cents.into()])?).await?;
    Ok(())
}

/// Returns the correct balances from the `accounts` table.
async fn expected_balances(db: &DatabaseConnection) -> Result<BTreeMap<i64, i64>, DbErr> {
    Ok(Entity::find().all(db).await?.into_iter().map(|account| (account.id, account.cents)).collect())
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its results")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let db = Database::connect("sqlite::memory:").await?;
    outbox_runtime::migrate(&db).await?;
    let schema = Schema::new(db.get_database_backend());
    db.execute(&schema.create_table_from_entity(Entity)).await?;
    db.execute(&schema.create_table_from_entity(balance::Entity)).await?;

    // Let the buggy handler process the first 90 payments.
    for number in 0..90 {
        pay(&db, number).await?;
    }
    let service = || Service::builder(db.clone(), DatabaseBus::new(db.clone()));
    let buggy = service().consumer("balances", |consumer| consumer.on(balance::buggy_handler)).start().await?;
    buggy.status().consumer("balances").ok_or("unknown consumer")?.wait_for(|status| status.applied == 90).await?;
    buggy.stop().await?;
    let wrong = balance::all(&db).await?;
    println!("before rebuild: {wrong:?}, expected {:?}", expected_balances(&db).await?);
    assert_ne!(wrong, expected_balances(&db).await?);

    // Deploy the fix under the same consumer name, and keep making payments during the rebuild.
    let fixed = Consumer::builder(db.clone(), "balances").on(balance::fixed_handler);
    let live = service().consumer("balances", |consumer| consumer.on(balance::fixed_handler)).start().await?;
    let mut status = live.status().consumer("balances").ok_or("unknown consumer")?;
    let rebuild = tokio::spawn(Replay::rebuild(db.clone(), Selection::all(), fixed, balance::delete_all).run());
    let mut number = 90;
    while !rebuild.is_finished() {
        pay(&db, number).await?;
        number += 1;
    }
    println!("rebuilt from {} stored events while {} new events arrived", rebuild.await??.sent, number - 90);

    // Wait for the live consumer to catch up. After a timeout, the assertion below reports the difference.
    let caught_up = async {
        while balance::all(&db).await? != expected_balances(&db).await? {
            status.changed().await?;
        }
        Ok::<_, BoxError>(())
    };
    if let Ok(result) = timeout(Duration::from_secs(30), caught_up).await {
        result?;
    }
    live.stop().await?;
    let (balances, expected) = (balance::all(&db).await?, expected_balances(&db).await?);
    println!("after rebuild:  {balances:?}, expected {expected:?}");
    assert_eq!(balances, expected);

    // Add a read model. `Beginning` is the default, and `StartFrom::Now` would skip the earlier payments.
    db.execute_unprepared("CREATE TABLE withdrawals (cents bigint)").await?;
    let withdrawals = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(record_withdrawal);
    let added = service().consumer("withdrawals", withdrawals).start().await?;
    let mut status = added.status().consumer("withdrawals").ok_or("unknown consumer")?;
    let count = u64::try_from(number / 2)?;
    timeout(Duration::from_secs(30), status.wait_for(|status| status.applied >= count)).await??;
    println!("a new consumer received all {count} earlier withdrawals");
    Ok(added.stop().await?)
}
