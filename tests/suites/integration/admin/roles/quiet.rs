//! The privileges of the watch, of quiet rows and of an operator's challenge.

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Projection, Tx,
    admin::{
        AdminError,
        unstable::{InboxPolicy, remove_consumer},
    },
    consumer::Index,
    transport::DatabaseTransport,
};
use outbox_test_support::{assert_error, consumer::AUDIT, fixtures::order::OrderEvent};

use super::{grants, on_both_databases, service::EmptyIndex};

const QUIET_ROWS: &str = "SELECT (SELECT count(quiet_until) FROM outbox_consumer_instances)
    + (SELECT count(DISTINCT instance_id) FROM outbox_subscribers WHERE is_quiet)";

async fn handle(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

/// If the role could not run the watch, the readers would poll without an error, but never become quiet.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn privileges_are_sufficient_to_become_quiet_and_to_challenge() {
    on_both_databases(true, async |fixture| {
        let db = &fixture.db;
        for heading in ["\n## Reading a log\n", "\n## Database transport\n"] {
            for statement in grants::statements(heading, true) {
                db.run(&fixture.prefix_roles(&statement)).await;
            }
        }
        let client = fixture.login_as(&["outbox_consumer"]).await.db;
        let feed = DatabaseTransport::new(client.clone());
        let readers = [
            Consumer::builder(client.clone(), "billing").on(handle).start(feed.source()).await,
            Projection::builder(client.clone(), "totals").table("ledger").on(handle).start(feed.source()).await,
            Index::builder(client, "search", EmptyIndex).start(feed.source()).await,
        ];
        let readers = readers.map(Result::unwrap);
        db.until(QUIET_ROWS, 6).await;

        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        let result = Box::pin(remove_consumer(&operator, "billing", InboxPolicy::Keep, AUDIT)).await;
        assert_error!(result, Err(AdminError::InUse), "is running");
        assert_eq!(db.count(QUIET_ROWS).await, 4);
        for reader in readers {
            reader.stop().await.unwrap();
        }
    })
    .await;
}
