//! Seed 2 rolls back each `transact` once, which exposes a closure that is not safe to repeat.

use anyhow::Result;
use outbox_runtime::{aggregate::IdempotencyKey, now, prelude::*, testing::explore, transact_once};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{self, Opened, Raised, Tally},
    test_service::{HOUR, deploy},
};
use sea_orm::EntityTrait as _;

use super::{fixture::*, mistakes::assert_found};

const ROLLS_BACK: u64 = 2;

#[derive(Clone, Copy)]
enum Call {
    Transact,
    TransactOnce,
    Modify,
    ModifyEach,
}

async fn raise_and_mail(db: &TestDb, call: Call, is_correct: bool) -> Result<()> {
    let app = deploy(db, [accounts(db)]).await?;
    open(db, 1).await;
    let mails = Requests::default();
    let mailer = mails.clone();
    let raise = move |tally: &mut Tally| {
        tally.raise(1);
        if !is_correct {
            mailer.add("raised");
        }
    };
    let method = raise.clone();
    let work = async move |tx: &Tx| anyhow::Ok(Tally::modify(tx, 1_i64, method).await?.events.len());
    match call {
        Call::Transact => assert_eq!(transact(&db.conn, work).await?, 1),
        Call::TransactOnce => assert_eq!(transact_once(&db.conn, IdempotencyKey::new("key", ""), work).await?, 1),
        Call::Modify => assert_eq!(Tally::modify(&db.conn, 1_i64, raise).await?.events.len(), 1),
        Call::ModifyEach => drop(Tally::modify_each(&db.conn, tally::Entity::find(), raise).await?),
    }
    if is_correct {
        mails.add("raised");
    }
    assert_eq!(app.settle().await?.events::<Raised>(), [Raised { by: 1, total: 6 }]);
    let count = mails.all().len();
    assert_eq!(count, 1, "{count} mails");
    Ok(())
}

#[stage(extended)]
#[tokio::test]
async fn closure_sends_an_email() {
    for call in [Call::Transact, Call::TransactOnce, Call::Modify, Call::ModifyEach] {
        let test = async |db: &TestDb, is_correct: bool| raise_and_mail(db, call, is_correct).await;
        let text = assert_found(ROLLS_BACK, "2 mails", test).await;
        assert_eq!(text.matches("fault: rolled back a `transact` or `modify`").count(), 1, "{text}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn rollback_takes_no_time_and_spares_a_single_attempt(kind: Kind) {
    explore(async || {
        let db = database(kind).await;
        let app = deploy(&db, [accounts(&db)]).await?;
        let start = now();
        for (id, attempts) in [(1, 1), (2, 2)] {
            let calls = Requests::default();
            let (counter, mut tally) = (calls.clone(), Tally::open(id, 5));
            let policy = TxPolicy::default().max_attempts(attempts).backoff(HOUR, HOUR);
            transact_with(&db.conn, policy, async move |tx: &Tx| {
                counter.add("call");
                tally.save(tx).await?;
                anyhow::Ok(())
            })
            .await?;
            assert_eq!(calls.all().len(), usize::try_from(attempts)?);
        }
        assert_eq!((app.settle().await?.events::<Opened>().len(), now()), (2, start));
        Ok(db)
    })
    .seed(ROLLS_BACK)
    .await
    .unwrap();
}

#[tokio::test]
async fn rollback_leaves_the_retry_for_a_conflict() {
    explore(async || {
        let db = database(Kind::Sqlite).await;
        let _app = deploy(&db, [accounts(&db)]).await?;
        open(&db, 1).await;
        let stale = Tally::read(&db.conn, 1_i64).await?;
        Tally::modify(&db.conn, 1_i64, |tally| tally.raise(1)).await?;
        let calls = Requests::default();
        let counter = calls.clone();
        transact_with(&db.conn, TxPolicy::default().max_attempts(2), async move |tx: &Tx| {
            counter.add("call");
            let mut tally = if counter.all().len() == 2 { stale } else { Tally::load(tx, 1_i64).await? };
            tally.raise(10);
            tally.save(tx).await?;
            anyhow::Ok(())
        })
        .await?;
        assert_eq!((calls.all().len(), Tally::read(&db.conn, 1_i64).await?.total), (3, 16));
        Ok(db)
    })
    .seed(ROLLS_BACK)
    .await
    .unwrap();
}
