//! Privileges of the `outbox_writer` role.

use outbox_runtime::{
    MigrateOptions, Tx, admin,
    aggregate::{Append as _, IdempotencyKey, LoadError, SaveError, save_all},
    notify::Notifier,
    transact, transact_once,
};
use outbox_test_support::{
    Failed, Kind,
    fixtures::{
        account::Account,
        order::{Order, OrderRaised},
        patient::{admit, erase},
    },
    notify::{next_payload, subscribe},
};
use sea_orm::ConnectionTrait as _;

use super::{Client, RoleFixture, assert_minimal, assert_sufficient, grants, on_both_databases};

async fn save_aggregates(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let notifier = if fixture.db.kind == Kind::Postgres {
        Some((subscribe(&fixture.db).await, Notifier::start(db)))
    } else {
        None
    };
    let mut order = Order::place(4_200);
    order.raise(100);
    let mut duplicate = order.clone();
    let id = order.save(db).await.unwrap().id;
    let result = duplicate.save(db).await;
    assert!(matches!(result, Err(SaveError::AlreadyCommitted { .. })), "{result:?}");
    transact(db, async |tx: &Tx| {
        let mut order = Order::load(tx, id).await?;
        order.raise(1);
        order.save(tx).await?;
        Ok::<_, Failed>(())
    })
    .await
    .unwrap();
    save_all(&mut [Order::place(1), Order::place(2)], db).await.unwrap();
    let cancelled = transact(db, async |tx: &Tx| {
        for by_cents in [1, 2] {
            Order::schedule_timer_for(tx, id, "raise", chrono::Utc::now(), OrderRaised { by_cents }).await?;
        }
        Ok::<_, Failed>(Order::cancel_timer_for(tx, id, "raise").await?)
    });
    assert!(cancelled.await.unwrap());
    let mut account = Account::open(7);
    account.credit(5);
    account.save(db).await.unwrap();
    account.credit(6);
    account.delete(db).await.unwrap();
    assert_eq!(fixture.db.rows("outbox_events").await, 7);
    fixture.db.run("DELETE FROM outbox_aggregates").await;
    MigrateOptions::default().outbox_only().run(db).await.unwrap();
    assert!(fixture.db.rows("outbox_aggregates").await > 0);
    // A deployment adds `tenant` to an aggregate that is already declared.
    fixture.db.run("UPDATE outbox_aggregates SET requires_tenant = false").await;
    MigrateOptions::default().outbox_only().run(db).await.unwrap();
    assert!(fixture.db.count("SELECT count(*) FROM outbox_aggregates WHERE requires_tenant").await > 0);
    if fixture.db.kind == Kind::Postgres {
        db.execute_unprepared("SELECT outbox_append('order', '1', 'order.noted', 1, '{}')").await.unwrap();
    }
    if let Some((mut notifications, notifier)) = notifier {
        notifier.stop().await;
        next_payload(&mut notifications).await;
    }
}

async fn list_timers(Client { db, .. }: &Client) {
    let id = uuid::Uuid::now_v7();
    let timers = transact(db, async |tx: &Tx| {
        Order::schedule_timer_for(tx, id, "raise", chrono::Utc::now(), OrderRaised { by_cents: 1 }).await?;
        Ok::<_, Failed>(Order::timers_for(tx, id).await?)
    });
    assert_eq!(timers.await.unwrap().len(), 1);
}

async fn use_idempotency_key(_: &RoleFixture, Client { db, .. }: &Client) {
    let place = async || {
        let key = IdempotencyKey::new("key", "5");
        let placed = transact_once(db, key, async |tx: &Tx| {
            let saved = Order::place(5).save(tx).await?;
            Ok::<_, Failed>(saved.events[0].event_id)
        });
        placed.await.unwrap()
    };
    let event_id = place().await;
    assert_eq!(place().await, event_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn writer_privileges_are_sufficient_and_minimal() {
    let denied = ["SELECT response FROM outbox_idempotency_keys", "SELECT last_error FROM outbox_timers"];
    assert_sufficient("outbox_writer", save_aggregates, &denied).await;
    let full_workload = async |fixture: &RoleFixture, client: &Client| {
        save_aggregates(fixture, client).await;
        use_idempotency_key(fixture, client).await;
        list_timers(client).await;
        MigrateOptions::default().outbox_only().outbox_name("shop").run(&client.db).await.unwrap();
        // Without the privileges, `status` must fail instead of reporting an empty backlog.
        admin::unstable::status(&client.db).await.unwrap_err();
    };
    let denied = [
        "SELECT payload FROM outbox_events",
        "SELECT aggregate_id FROM outbox_events",
        "SELECT headers FROM outbox_events",
        "SELECT payload FROM outbox_timers",
        "SELECT headers FROM outbox_timers",
        "UPDATE outbox_events SET event_type = 'forged'",
        "DELETE FROM outbox_events",
        "DELETE FROM outbox_pending",
        "UPDATE outbox_pending SET held = true",
        "SELECT last_error FROM outbox_holds",
        "INSERT INTO outbox_repairs (event_id, kind, actor, reason) \
         VALUES ('00000000-0000-7000-8000-000000000000', 'skip', 'x', 'x')",
        "UPDATE outbox_lanes SET claimed_by = 'x'",
        "SELECT envelope FROM outbox_consumer_parked",
        "DELETE FROM outbox_consumer_processed",
        "DELETE FROM outbox_idempotency_keys",
        "DROP TABLE outbox_events",
    ];
    assert_minimal("outbox_writer", full_workload, &denied).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn history_needs_its_own_privileges() {
    on_both_databases(false, async |fixture| {
        let id = Order::place(1).save(&fixture.db.conn).await.unwrap().id;
        let denied = Order::history(&fixture.login_as(&["outbox_writer"]).await.db, id, None, 10).await;
        assert!(matches!(denied, Err(LoadError::Db { .. })), "{denied:?}");
        for statement in grants::statements("\n## Reading history\n", true) {
            fixture.db.run(&fixture.prefix_roles(&statement)).await;
        }
        let client = fixture.login_as(&["outbox_writer", "outbox_consumer"]).await;
        let page = Order::history(&client.db, id, None, 10).await.unwrap();
        assert_eq!(page.entries.len(), 1);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn erasing_needs_its_own_privileges() {
    let workload = async |fixture: &RoleFixture, client: &Client| {
        let db = &fixture.db;
        admit(db, 1, &[1]).await;
        let rows = [
            "outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
             SELECT event_id, 'replace', payload, schema_version, 'ada', 'typo'",
            "outbox_audit (audit_id, event_id, kind, actor, reason, aggregate_type, aggregate_id) \
             SELECT event_id, event_id, 'replace', 'ada', 'typo', aggregate_type, aggregate_id",
            "outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, last_error) \
             SELECT sequence_name, sequence_id, 0, event_id, 1, 'quarantined', 'rejected'",
            "outbox_timers (owner, aggregate_key, name, timer_id, due_at, fire_at, sequence_name, sequence_id, \
               aggregate_type, aggregate_id, event_type, schema_version, headers, payload) \
             SELECT sequence_name, sequence_id, 'readmit', event_id, occurred_at, occurred_at, sequence_name, \
               sequence_id, aggregate_type, aggregate_id, event_type, schema_version, headers, payload",
        ];
        for row in rows {
            db.run(&format!("INSERT INTO {row} FROM outbox_events")).await;
        }

        assert!(erase(&fixture.login_as(&["outbox_writer"]).await.db, 1).await.is_err());
        let combined = fixture.login_as(&["outbox_writer", "outbox_eraser"]).await;
        erase(&combined.db, 1).await.unwrap();
        client.merge_outbox_statements(&combined);
    };
    let denied =
        ["DELETE FROM outbox_events", "UPDATE outbox_events SET aggregate_sequence = 1", "DELETE FROM outbox_audit"];
    assert_minimal("outbox_eraser", workload, &denied).await;
}
