//! The grants that the guide lists for secret fields.

#[expect(dead_code, reason = "the tests of the other roles use the rest")]
#[path = "../admin/roles/fixture.rs"]
mod fixture;
#[expect(dead_code, reason = "the tests of the other roles use the rest")]
#[path = "../admin/roles/grants.rs"]
mod grants;

use fixture::on_both_databases;
use outbox_runtime::{
    admin::repair::{Change, EventRepair, Target},
    prelude::*,
};
use outbox_test_support::{verify::AUDIT, wait::within};

use super::{Mail, NOWHERE, Server, copies, invite, running::until_cleared, url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn service_starts_and_clears_only_with_the_documented_grants() {
    on_both_databases(false, async |fixture| {
        let db = &fixture.db;
        let grant = async |heading: &str| {
            for statement in grants::statements(&format!("\n## {heading}\n"), false) {
                db.run(&fixture.prefix_roles(&statement)).await;
            }
        };
        let mail = Mail::default();
        let start = async |roles: &[&str]| {
            let mut restricted = db.share();
            restricted.conn = fixture.login_as(roles).await.db;
            let source = DatabaseTransport::new(restricted.conn.clone()).source();
            let consumer = mail.consumer(&restricted, "mail");
            within(Service::builder(restricted.conn.clone()).add_consumer(consumer, source).start()).await
        };
        grant("Reading a log").await;
        grant("Database transport").await;
        let error = start(&["outbox_relay", "outbox_consumer"]).await.unwrap_err();
        assert!(error.to_string().contains("grants under \"Secret fields\""), "{error:?}");

        grant("Secret fields").await;
        let service = start(&["outbox_consumer", "outbox_relay"]).await.unwrap();
        invite(db, 1).await;
        until_cleared(db).await;
        mail.set(Server::Refusing);
        let id = invite(db, 2).await;
        until_cleared(db).await;
        within(service.stop()).await.unwrap();
        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        EventRepair::new(Target::Consumer("mail"), id, Change::Skip).apply(&operator, AUDIT).await.unwrap();
        assert_eq!(mail.sent(), [url(1)]);
        assert_eq!(copies(db).await, NOWHERE);
    })
    .await;
}
