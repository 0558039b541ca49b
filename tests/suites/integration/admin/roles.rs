//! Checks the database roles that the book documents. Each role's privileges must be sufficient and necessary for its
//! workload, and statements outside the role must be denied.

mod consumer;
mod database_transport;
mod fixture;
pub mod grants;
mod least_privilege;
mod operator;
mod producer;
mod quiet;
mod relay;
mod service;

use fixture::{Client, on_both_databases};
pub use fixture::{RoleFixture, with_fixture};
use least_privilege::{assert_denied, unneeded_grants};
use outbox_runtime::{Consumer, Delivery, Relay, Tx};
use outbox_test_support::{
    consumer::{Broker, add, event},
    fixtures::order::{Order, OrderEvent},
    publisher::Recorder,
    wait::within,
};

/// Asserts that `role` can run `workload` but none of `denied`, and that each of its privileges is needed on at least
/// one database.
async fn assert_minimal(role: &str, workload: impl AsyncFn(&RoleFixture, &Client), denied: &[&str]) {
    let [postgres, mariadb] = on_both_databases(true, async |fixture| {
        let client = fixture.login_as(&[role]).await;
        workload(fixture, &client).await;
        assert_denied(&client, denied).await;
        unneeded_grants(fixture, role, &client).await
    })
    .await;
    let excess: Vec<_> = postgres.intersection(&mariadb).collect();
    assert!(excess.is_empty(), "{role} does not need {excess:#?}");
}

/// Asserts that `role`, without its optional privileges, can run `workload` but none of `denied`.
async fn assert_sufficient(role: &str, workload: impl AsyncFn(&RoleFixture, &Client), denied: &[&str]) {
    on_both_databases(false, async |fixture| {
        let client = fixture.login_as(&[role]).await;
        workload(fixture, &client).await;
        assert_denied(&client, denied).await;
    })
    .await;
}

/// The book's example user is both consumer and writer, so its handlers can save aggregates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn user_can_combine_roles() {
    on_both_databases(false, async |fixture| {
        let shop = fixture.login_as_shop().await;
        let consumer = Consumer::builder(shop.db.clone(), "shop").on(async |_: OrderEvent, _: Delivery, tx: &Tx| {
            Order::place(1).save(tx).await?;
            Ok(())
        });
        let mut raised = event("a", 1);
        raised.event_type = "order.raised".into();
        raised.payload = serde_json::json!({ "by_cents": 1 });
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        broker.settle(&raised).await;
        drop(broker);
        within(running).await.unwrap().unwrap();
        assert_eq!(fixture.db.stored("orders").await, [1; 4]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn migrate_needs_no_ddl_privilege_when_up_to_date() {
    on_both_databases(false, async |fixture| {
        outbox_runtime::migrate(&fixture.login_as_shop().await.db).await.unwrap();
        let writer = fixture.login_as(&["outbox_writer"]).await;
        outbox_runtime::MigrateOptions::default().outbox_only().run(&writer.db).await.unwrap();
        // A relay cannot declare aggregates.
        fixture.db.run("DELETE FROM outbox_aggregates").await;
        let relay = fixture.login_as(&["outbox_relay"]).await;
        outbox_runtime::MigrateOptions::default().outbox_only().run(&relay.db).await.unwrap();
    })
    .await;
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn errors_report_missing_privileges() {
    on_both_databases(false, async |fixture| {
        let unprivileged = fixture.login_as(&[]).await.db;
        let saved = Order::place(1).save(&unprivileged).await.map(drop).unwrap_err();
        let started = Relay::builder(unprivileged.clone(), Recorder::new()).start().await.map(drop).unwrap_err();
        let (_broker, source) = Broker::new();
        let consumer = Consumer::builder(unprivileged.clone(), "billing").on(add::<1>);
        let consumed = within(consumer.run(source)).await.unwrap_err();
        for text in [error_chain(&saved), error_chain(&started), error_chain(&consumed)] {
            assert!(text.contains("the role's privileges") || text.contains("lacks a required privilege"), "{text}");
        }
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn doctor_reports_what_a_role_cannot_do() {
    on_both_databases(false, async |fixture| {
        assert_eq!(super::disk::findings(&fixture.db, "role").await, []);
        let cases: [(&[&str], &str); 2] = [
            (
                &["outbox_operator"],
                "save events, run a relay, delete expired events, erase personal data, run a consumer",
            ),
            (
                &["outbox_relay", "outbox_consumer"],
                "repair the outbox, delete expired events, erase personal data, repair parked events",
            ),
        ];
        for (roles, denied) in cases {
            let client = fixture.login_as(roles).await;
            let findings = outbox_runtime::admin::unstable::examine(&client.db).await.unwrap();
            let found =
                |subject: &str| findings.iter().find(|finding| finding.subject == subject).unwrap().found.clone();
            assert_eq!(found("role"), format!("this role cannot: {denied}"));
            assert_eq!(found("indexes"), "none is missing from this role's tables");
        }
    })
    .await;
}
