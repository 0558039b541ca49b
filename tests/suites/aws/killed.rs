//! Kills `outbox relay` and a consumer with SIGKILL. No event may be lost, applied twice or applied out of order.

use std::{env, process::Stdio};

use tokio::process::{Child, Command};

use crate::{
    GROUP,
    account::{Account, KINDS},
    database::{Db, backlog},
    until,
};

fn start_relay(account: &Account, db: &Db) -> Child {
    Command::new(env!("CARGO_BIN_EXE_outbox-aws-cli"))
        .args(["relay", "--to", account.arn.as_str(), "--http-address", "127.0.0.1:0", "--log-level", "error"])
        .env("DATABASE_URL", &db.url)
        .envs(account.environment())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Starts a consumer whose handler hangs, before its commit, once `limit` events have been applied.
fn start_consumer(account: &Account, db: &Db, limit: i64) -> Child {
    Command::new(env::current_exe().unwrap())
        .args(["killed::program::child_process", "--exact", "--ignored", "--nocapture"])
        .env("OUTBOX_CHILD_ARN", &account.arn)
        .env("OUTBOX_CHILD_URL", &db.url)
        .env("OUTBOX_CHILD_LIMIT", limit.to_string())
        .envs(account.environment())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

async fn kill(mut child: Child) {
    assert_eq!(child.try_wait().unwrap(), None, "the process ended by itself");
    child.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn killed_relay_and_consumer_apply_each_event_once() {
    for kind in KINDS {
        let account = Account::start(kind).await;
        let outbox = Db::new().await;
        let inbox = Db::new().await;
        account.subscribe(GROUP).await;
        outbox.append(&backlog(30, 10)).await;

        // The relay dies with events that are stored in the queue, but not completed.
        account.set_fault("lose-replies");
        let relay = start_relay(&account, &outbox);
        until("the queue has messages", async || account.depth(GROUP).await.0 > 0).await;
        kill(relay).await;
        account.set_fault("none");
        let relay = start_relay(&account, &outbox);

        for limit in [45, 165] {
            let consumer = start_consumer(&account, &inbox, limit);
            until("the consumer has reached its limit", async || inbox.count("applied").await >= limit).await;
            kill(consumer).await;
        }
        let consumer = start_consumer(&account, &inbox, i64::MAX);
        until("the outbox is empty", async || outbox.count("outbox_pending").await == 0).await;
        until("all events are applied", async || inbox.count("applied").await >= 300).await;
        until("the queue is empty", async || account.depth(GROUP).await == (0, 0)).await;
        inbox.assert_applied(300).await;
        kill(relay).await;
        kill(consumer).await;
    }
}

mod program {
    use std::{env, future::pending};

    use outbox_brokers::aws_config_loader;
    use outbox_runtime::{Delivery, HandlerError, Tx};

    use crate::{
        account::new_source,
        database::{PurchaseMade, connect, count, from_beginning, record},
    };

    async fn record_until_limit(event: PurchaseMade, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        let limit: i64 = env::var("OUTBOX_CHILD_LIMIT").unwrap().parse().unwrap();
        record(event, delivery, tx).await?;
        if count(tx, "applied").await > limit {
            pending::<()>().await;
        }
        Ok(())
    }

    /// Entry point of the child process. Does nothing unless `OUTBOX_CHILD_ARN` is set.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "runs as a child process of other tests"]
    async fn child_process() {
        let Ok(arn) = env::var("OUTBOX_CHILD_ARN") else { return };
        let db = connect(&env::var("OUTBOX_CHILD_URL").unwrap()).await;
        let source = new_source(&Box::pin(aws_config_loader().load()).await, &arn);
        from_beginning(db).on(record_until_limit).run(source).await.unwrap();
    }
}
