//! Every command selects a tenant's aggregate by its own ID and `--tenant`.

use std::process::ExitCode;

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    aggregate::{Append as _, with_tenant},
    consumer::permanent,
    transact,
    transport::PublishError,
};
use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    consumer::Broker,
    fixtures::{
        patient::{Admitted, Patient, admit, admitted, publish},
        unchecked::append_as,
    },
    publisher::{Failing, Recorder},
    relay::long_lease_relay,
    wait::within,
};
use serde_json::{Value, json};

use crate::admin::erasure::{Companion, Outpatient, Resident};

/// `patient` is also the aggregate's name, and the last one must be escaped and is not ASCII.
const TENANTS: [&str; 4] = ["acme", "ACME", "patient", "acme/~é"];

async fn run(db: &TestDb, command: &str) -> CliOutput {
    outbox_ok(db, &command.split_whitespace().collect::<Vec<_>>()).await
}

/// Returns one field of each entry that the command lists.
async fn listed(db: &TestDb, command: &str, field: &str) -> Value {
    let entries = run(db, &format!("{command} --json")).await.json();
    entries.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

fn sequence_id(tenant: &str) -> String {
    format!("{}/1", tenant.replace("/~", "~1~0"))
}

/// Admits patient 1 of each tenant, and patient 2 without one.
async fn admit_patients(db: &TestDb) {
    for tenant in TENANTS {
        append_as::<Patient>(db, Some(tenant), 1, admitted(1)).await;
    }
    admit(db, 2, &[1]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_are_listed_and_replayed_by_tenant(db: TestDb) {
    admit_patients(&db).await;
    publish(&db, 5).await;
    let one = "--aggregate-type patient --aggregate-id 1";
    let replay = format!("replay --to database --dry-run --json {one}");
    for tenant in TENANTS {
        for filter in [one, "--aggregate-id 1", "--aggregate-type patient", "--limit 9"] {
            let found = listed(&db, &format!("events list {filter} --tenant {tenant}"), "sequence_id").await;
            assert_eq!(found, json!([sequence_id(tenant)]), "{filter}");
        }
        let text = run(&db, &format!("events list {one} --tenant {tenant}")).await.stdout;
        assert!(text.contains(&format!("patient 1 of tenant {tenant} ")), "{text}");
        assert_eq!(run(&db, &format!("{replay} --tenant {tenant}")).await.json()["events"], 1);
    }
    // An export must not be empty without explanation.
    for command in [format!("events list {one}"), format!("events list {one} --json"), replay] {
        let output = run(&db, &command).await;
        assert!(output.stderr.contains("add --tenant"), "{output:?}");
    }
    let misspelled = run(&db, &format!("events list {one} --tenant Acme --json")).await;
    assert!(misspelled.stderr.contains("check the ID and the tenant"), "{misspelled:?}");
    assert_eq!(run(&db, "events list --aggregate-type patient --aggregate-id 2").await.stderr, "");
}

/// The ID alone would select the resident from before the tenants, who may be another person.
#[databases(sqlite, extended(postgres, mariadb))]
async fn id_without_a_tenant_is_refused_if_its_type_requires_one(db: TestDb) {
    outbox_runtime::migrate(&db.conn).await.unwrap();
    let append = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Resident::append(tx, 1_i64, admitted(1)).await?));
    with_tenant("none", append).await.unwrap();
    db.run("UPDATE outbox_events SET headers = '{}', sequence_id = '1'").await;
    let one = "--aggregate-type resident --aggregate-id 1";
    for command in [
        format!("events list {one}"),
        "events list --aggregate-id 1".to_owned(),
        format!("replay --to database --dry-run {one}"),
    ] {
        let refused = outbox(&db, &command.split(' ').collect::<Vec<_>>()).await;
        assert!(refused.stdout.is_empty() && refused.stderr.contains("has tenants; add --tenant"), "{refused:?}");
        run(&db, &format!("{command} --no-tenant")).await;
    }
    assert_eq!(listed(&db, &format!("events list {one} --no-tenant"), "sequence_id").await, json!(["1"]));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn list_of_a_tenants_aggregate_warns_of_events_without_a_tenant(db: TestDb) {
    let append = async |tenant: Option<&str>| {
        append_as::<Outpatient>(&db, tenant, 1, admitted(1)).await;
        append_as::<Patient>(&db, tenant, 1, admitted(1)).await;
    };
    // Outpatients share a sequence.
    let lists = ["patient", "outpatient"].map(|name| format!("events list --aggregate-type {name} --aggregate-id 1"));
    append(Some("acme")).await;
    for list in &lists {
        assert_eq!(run(&db, &format!("{list} --tenant acme")).await.stderr, "");
    }
    append(None).await;
    for list in &lists {
        let output = run(&db, &format!("{list} --tenant acme")).await;
        assert!(output.stderr.contains("--no-tenant"), "{output:?}");
        assert_eq!(listed(&db, &format!("{list} --no-tenant"), "aggregate_id").await, json!(["1"]));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_a_shared_sequence_are_listed_by_tenant(db: TestDb) {
    for tenant in TENANTS {
        let append = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Companion::append(tx, 1_i64, admitted(1)).await?));
        with_tenant(tenant, append).await.unwrap();
    }
    for (tenant, sequence) in TENANTS.into_iter().zip(1..) {
        let command = format!("events list --aggregate-type companion --aggregate-id 1 --tenant {tenant}");
        assert_eq!(listed(&db, &command, "aggregate_sequence").await, json!([sequence]));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_listed_by_tenant(db: TestDb) {
    for tenant in TENANTS {
        let schedule = transact(&db.conn, async |tx: &Tx| {
            anyhow::Ok(
                Resident::schedule_timer_for(tx, 1_i64, "visit", Utc::now() + TimeDelta::days(1), admitted(1)).await?,
            )
        });
        with_tenant(tenant, schedule).await.unwrap();
    }
    for tenant in TENANTS {
        for filter in ["--aggregate-id 1", "--limit 9"] {
            assert_eq!(
                listed(&db, &format!("timers list {filter} --tenant {tenant}"), "tenant").await,
                json!([tenant])
            );
        }
    }
    assert_eq!(listed(&db, "timers list --aggregate-id 2 --tenant acme", "tenant").await, json!([]));
}

async fn quarantine_in_billing(db: &TestDb, events: &[Envelope]) {
    let decline = async |_: Admitted, _: Delivery, _: &Tx| Err(permanent("declined"));
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(decline).run(source));
    for event in events {
        broker.settle(event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
}

/// Lists and repairs the five events of `admit_patients`, which are quarantined in `target`.
async fn repair_by_tenant(db: &TestDb, target: &str, cause: &str) {
    for tenant in TENANTS {
        let found = listed(db, &format!("parked list {target} --tenant {tenant}"), "sequence_id").await;
        assert_eq!(found, json!([sequence_id(tenant)]));
    }
    let ids = listed(db, &format!("parked list {target} --tenant acme"), "event_id").await;
    let planned = run(db, &format!("parked retry {target} {} --dry-run", ids[0].as_str().unwrap())).await;
    assert!(planned.stdout.contains("patient 1 of tenant acme"), "{planned:?}");

    run(db, &format!("parked retry --all {target} --tenant acme --actor ada")).await;
    run(db, &format!("parked skip --all {target} --tenant patient --actor ada --reason test --yes")).await;
    let left = listed(db, &format!("parked list {target} --cause {cause}"), "sequence_id").await;
    assert_eq!(left, json!(["ACME/1", "acme~1~0é/1", "2"]));

    // The tenant remains known without quarantined events. A consumer may have no access to the producer's sequences.
    if !target.is_empty() {
        db.run("DELETE FROM outbox_sequences").await;
    }
    assert_eq!(
        listed(db, &format!("parked list {target} --tenant patient --cause {cause}"), "event_id").await,
        json!([])
    );
    for action in ["list", "groups", "retry --all --actor ada", "skip --all --actor ada --reason test --yes"] {
        for tenant in ["acm", "Acme"] {
            let command = format!("parked {action} {target} --tenant {tenant}");
            let output = outbox(db, &command.split_whitespace().collect::<Vec<_>>()).await;
            assert!(output.code == ExitCode::FAILURE && output.stderr.contains("unknown tenant"), "{output:?}");
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn quarantined_events_of_a_consumer_are_repaired_by_tenant(db: TestDb) {
    admit_patients(&db).await;
    quarantine_in_billing(&db, &publish(&db, 5).await).await;
    repair_by_tenant(&db, "--consumer billing", "quarantined").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rejected_events_are_repaired_by_tenant(db: TestDb) {
    admit_patients(&db).await;
    let publisher = Failing { recorder: Recorder::new(), decide: |_: &Envelope| Err(PublishError::rejected("no")) };
    let relay = long_lease_relay(&db.conn, publisher).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 5).await;
    relay.stop().await.unwrap();
    repair_by_tenant(&db, "", "rejected").await;
}
