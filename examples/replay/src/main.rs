//! A read model was computed wrongly. It is built anew from the log, while new events come in.
//!
//! ```text
//! cargo run -p replay
//!
//! accounts ── paid_in, paid_out ─► log ─► balances: first version adds everything, second version subtracts what went out
//!                                   └──── Replay::rebuild ─► balances, from the first event on
//! ```
//!
//! A new version of a consumer does right what comes from now on, and what the former has written stays wrong.
//! `Replay::rebuild` deletes it and applies the log once more. The consumer need not be stopped: what comes meanwhile is
//! parked and follows in sequence. Where to read: `balance` (the read model), then `main`. More in `book/src/replay.md`.
#![allow(missing_docs, unreachable_pub, reason = "entities and roots are `pub`, as in a library")]

mod balance;

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{
    prelude::*,
    replay::{Replay, Selection},
};
use sea_orm::{Database, Schema, Set, entity::prelude::*};
use sea_orm_migration::{MigrationTrait, MigratorTrait};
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

/// The payment of this number: 5.00 into one of three accounts, or 2.00 out of it.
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

/// What the accounts themselves say.
async fn truth(db: &DatabaseConnection) -> Result<BTreeMap<i64, i64>, DbErr> {
    Ok(Entity::find().all(db).await?.into_iter().map(|account| (account.id, account.cents)).collect())
}

struct Tables;

impl MigratorTrait for Tables {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        outbox_runtime::migrations()
    }
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "this program's output")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let db = Database::connect("sqlite::memory:").await?;
    Tables::up(&db, None).await?;
    let schema = Schema::new(db.get_database_backend());
    db.execute(&schema.create_table_from_entity(Entity)).await?;
    db.execute(&schema.create_table_from_entity(balance::Entity)).await?;

    // The first version runs until it has applied all that there is.
    for number in 0..90 {
        pay(&db, number).await?;
    }
    let bus = LocalBus::new(["balances"])?;
    let source = bus.source("balances")?;
    let relay = Relay::builder(db.clone(), bus.clone()).start().await?;
    let first = Consumer::builder(db.clone(), "balances").on(balance::first_version);
    let mut status = first.status();
    first.run_until(source, status.wait_for(|status| status.applied == 90)).await?;
    let wrong = balance::all(&db).await?;
    println!("first version:  {wrong:?}, and right is {:?}", truth(&db).await?);
    assert_ne!(wrong, truth(&db).await?);

    // The second is deployed under the same name, and customers go on paying while the log is applied.
    let second = || Consumer::builder(db.clone(), "balances").on(balance::second_version);
    let live = second();
    let mut status = live.status();
    tokio::spawn(live.run(bus.source("balances")?));
    let rebuild = tokio::spawn(Replay::rebuild(db.clone(), Selection::all(), second(), balance::delete_all).run());
    let mut number = 90;
    while !rebuild.is_finished() {
        pay(&db, number).await?;
        number += 1;
    }
    println!("rebuilt from {} events of the log, while {} came in", rebuild.await??.sent, number - 90);

    // The last of those are still on their way. If they take too long, the comparison says what is missing.
    let caught_up = async {
        while balance::all(&db).await? != truth(&db).await? {
            status.changed().await?;
        }
        Ok::<_, BoxError>(())
    };
    if let Ok(ended) = timeout(Duration::from_secs(30), caught_up).await {
        ended?;
    }
    relay.stop().await?;
    let (balances, right) = (balance::all(&db).await?, truth(&db).await?);
    println!("second version: {balances:?}, and right is {right:?}");
    assert_eq!(balances, right);
    Ok(())
}
