//! A program that saves aggregates.

use std::time::Duration;

use outbox_runtime::{
    IdempotencyKey, Notifier, SaveError, Tx, TxPolicy,
    admin::{self, Publication},
    save_all, transact, transact_once,
};

use super::{Login, Stage, assert_enough, assert_exact};
use crate::{
    fixtures::{account::Account, order::Order},
    support::{Failed, Kind},
};

async fn saves(stage: &Stage, Login { db, .. }: &Login) {
    let notifier = (stage.db.kind == Kind::Postgres).then(|| Notifier::start(db).unwrap());
    let mut order = Order::place(4_200);
    order.raise(100);
    let mut again = order.clone();
    let id = order.save(db).await.unwrap().id;
    let known = again.save(db).await;
    assert!(matches!(known, Err(SaveError::AlreadyCommitted { .. })), "{known:?}");
    transact(db, TxPolicy::default(), async |tx: &Tx| {
        let mut order = Order::load(tx, id).await?;
        order.raise(1);
        order.save(tx).await?;
        Ok::<_, Failed>(())
    })
    .await
    .unwrap();
    save_all(&mut [Order::place(1), Order::place(2)], db).await.unwrap();
    let mut account = Account::open(7);
    account.credit(5);
    account.save(db).await.unwrap();
    account.credit(6);
    account.delete(db).await.unwrap();
    assert_eq!(stage.db.rows("outbox_events").await, 7);
    if let Some(notifier) = notifier {
        let status = notifier.status();
        notifier.stop().await.unwrap();
        assert!(status.borrow().sent > 0, "{:?}", status.borrow());
    }
}

async fn answers_requests(_: &Stage, Login { db, .. }: &Login) {
    let place = async || {
        let request = IdempotencyKey::new("key", "5");
        let placed = transact_once(db, request, TxPolicy::default(), async |tx: &Tx| {
            let saved = Order::place(5).save(tx).await?;
            Ok::<_, Failed>(saved.events[0].event_id)
        });
        placed.await.unwrap()
    };
    let event_id = place().await;
    assert_eq!(place().await, event_id);
    assert_eq!(admin::wait_for_publication(db, event_id, Duration::ZERO).await.unwrap(), Publication::Pending);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn a_writer_has_the_rights_that_it_needs() {
    assert_enough("outbox_writer", saves, &["SELECT response FROM outbox_idempotency_keys"]).await;
    let all = async |stage: &Stage, program: &Login| {
        saves(stage, program).await;
        answers_requests(stage, program).await;
        // "Nothing waits" would be a lie.
        admin::status(&program.db).await.unwrap_err();
    };
    let denied = [
        "SELECT payload FROM outbox_events",
        "SELECT aggregate_id FROM outbox_events",
        "SELECT headers FROM outbox_events",
        "UPDATE outbox_events SET event_type = 'forged'",
        "DELETE FROM outbox_events",
        "DELETE FROM outbox_pending",
        "UPDATE outbox_pending SET held = true",
        "SELECT last_error FROM outbox_holds",
        "INSERT INTO outbox_repairs (event_id, kind, actor, reason) \
         VALUES ('00000000-0000-7000-8000-000000000000', 'skip', 'x', 'x')",
        "UPDATE outbox_lanes SET claimed_by = 'x'",
        "SELECT envelope FROM consumer_parked",
        "DELETE FROM processed_events",
        "DELETE FROM outbox_idempotency_keys",
        "DROP TABLE outbox_events",
    ];
    assert_exact("outbox_writer", all, &denied).await;
}
