//! The procedures of the guide's chapter on shards and tenants.

use std::convert::identity;

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, MigrateOptions, Projection, Tx,
    admin::{
        self, AdminError, Rebuild, RebuildError, RebuildReport, erasure,
        repair::Audit,
        verify::{Action, EventState, Report, Verdict, Verify},
    },
    aggregate::{Append as _, IdempotencyKey, ModifyEachError, NotCancelSafe, SaveError, save_all, with_tenant},
    consumer::{ConsumerBuilder, ProjectionBuilder},
    event::TENANT_HEADER,
    relay::{RelayError, lane_of},
    transact, transact_once,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::outbox_ok,
    consumer::{Broker, shop::publish},
    database_transport::{open, raise, start_relay},
    fixtures::{
        ledger::Wallet,
        tally::{self, Raised, Tally, TallyEvent},
    },
    projection::rebuild_on,
    publisher::{Failing, Recorder},
    relay::long_lease_relay,
    saga::{Orchestrator, envelope, placed, saga},
    verify::{resolve, verification},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};

async fn shard(kind: Kind, producer_id: &str) -> TestDb {
    let db = TestDb::new(kind).await;
    db.create_table(tally::Entity).await;
    admin::unstable::set_producer_id(&db.conn, producer_id).await.unwrap();
    db
}

async fn move_tally(source: &TestDb, target: &TestDb, id: i64) {
    let from = source.begin().await;
    let to = target.begin().await;
    let row = tally::Entity::find_by_id(id).one(&from).await.unwrap().unwrap();
    tally::Entity::insert(tally::ActiveModel::from(row)).exec_without_returning(&to).await.unwrap();
    assert!(admin::copy_sequence::<Tally>(&from, &to, id).await.unwrap().is_some());
    to.commit().await.unwrap();
    tally::Entity::delete_by_id(id).exec(&from).await.unwrap();
    from.commit().await.unwrap();
}

async fn record(_: TallyEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let key = delivery.ordering_key().to_string();
    let sequence = delivery.aggregate_sequence();
    tx.execute_unprepared(&format!("INSERT INTO seen VALUES ('{key} {sequence}')")).await?;
    Ok(())
}

/// The database of a consumer that reads all shards.
struct Inbox(TestDb);

impl Inbox {
    async fn new() -> Self {
        let db = TestDb::new(Kind::Sqlite).await;
        db.run("CREATE TABLE seen (event text)").await;
        Self(db)
    }

    fn projection(&self, logs: &[&TestDb]) -> ProjectionBuilder {
        let projection =
            Projection::builder(self.0.conn.clone(), "totals").table("seen").order_by_aggregate().on(record);
        logs.iter().fold(projection, |projection, log| projection.outbox(log.conn.clone())).into()
    }

    async fn rebuild(&self, logs: &[&TestDb], options: fn(Rebuild) -> Rebuild) -> Result<RebuildReport, RebuildError> {
        let (_broker, source) = Broker::new();
        rebuild_on(&self.0.conn, self.projection(logs), source, options).await
    }

    async fn consume(&self, events: &[Envelope], total: i64) -> Vec<String> {
        self.deliver(Consumer::builder(self.0.conn.clone(), "billing").on(record), events, total).await
    }

    async fn project(&self, events: &[Envelope], total: i64) {
        self.deliver(self.projection(&[]).into(), events, total).await;
    }

    /// Delivers `events`, and returns all applied events once there are `total`.
    async fn deliver(&self, consumer: ConsumerBuilder, events: &[Envelope], total: i64) -> Vec<String> {
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        for event in events {
            broker.settle(event).await;
        }
        self.0.until("SELECT count(*) FROM seen", total).await;
        drop(broker);
        within(running).await.unwrap().unwrap();
        self.0.texts("SELECT event FROM seen ORDER BY rowid").await
    }

    async fn reset_positions(&self, shards: &[&TestDb]) -> Result<admin::unstable::ResetPositions, AdminError> {
        let logs: Vec<_> = shards.iter().map(|db| db.conn.clone()).collect();
        admin::unstable::reset_positions(&self.0.conn, "billing", &logs, Audit::new("ada", "failover")).await
    }

    /// Returns the report and the number of queued events.
    async fn repair(&self, shards: &[&TestDb]) -> (Report, u64) {
        let verify = shards.iter().map(|db| db.conn.clone()).fold(verification(&self.0), Verify::outbox);
        resolve(&verify, Action::Repair).await
    }

    async fn assert_complete(&self, shards: &[&TestDb], sequences: u64) {
        let (report, _) = self.repair(shards).await;
        assert_eq!((report.verdict(), report.sequences, report.events.len()), (Verdict::Complete, sequences, 0));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn moved_aggregate_stays_in_order_while_the_first_relay_is_behind(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let inbox = Inbox::new().await;
    let mut tally = open(&a, 1, 2).await;
    move_tally(&a, &b, 1).await;
    raise(&b, &mut tally).await;
    assert_eq!(inbox.consume(&publish(&b).await, 0).await.len(), 0);

    // The first shard now has pending events from before and after the stay on the second.
    move_tally(&b, &a, 1).await;
    raise(&a, &mut tally).await;
    let seen = inbox.consume(&publish(&a).await, 4).await;
    assert_eq!(seen, ["a/tally/1 1", "a/tally/1 2", "a/tally/1 3", "a/tally/1 4"]);
    inbox.assert_complete(&[&a, &b], 1).await;
    inbox.assert_complete(&[&b, &a], 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lost_events_of_a_moved_aggregate_are_repaired_from_each_log(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let inbox = Inbox::new().await;
    let mut tally = open(&a, 1, 2).await;
    move_tally(&a, &b, 1).await;
    raise(&b, &mut tally).await;
    publish(&b).await;
    inbox.consume(&publish(&a).await[..1], 1).await;

    let (report, queued) = inbox.repair(&[&a, &b]).await;
    assert_eq!((report.count(EventState::Missing), report.events.len(), queued), (2, 1, 2));
    assert_eq!(inbox.consume(&[], 3).await, ["a/tally/1 1", "a/tally/1 2", "a/tally/1 3"]);
    inbox.assert_complete(&[&a, &b], 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn batch_keeps_the_producer_of_each_sequence(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let mut moved = open(&a, 1, 1).await;
    move_tally(&a, &b, 1).await;
    moved.raise(1);
    save_all(&mut [moved, Tally::open(2, 0)], &b.conn).await.unwrap();
    assert_eq!(b.texts("SELECT producer_id FROM outbox_events ORDER BY sequence_id").await, ["a", "b"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn copy_never_overwrites_or_forks_a_sequence(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let mut tally = open(&a, 1, 1).await;
    move_tally(&a, &b, 1).await;
    raise(&b, &mut tally).await;
    let _ = open(&a, 2, 2).await;
    let _ = open(&b, 2, 1).await;

    let from = a.begin().await;
    let to = b.begin().await;
    for (id, reason) in [(1, "already moved"), (2, "another aggregate")] {
        let error = admin::copy_sequence::<Tally>(&from, &to, id).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert_eq!(admin::copy_sequence::<Tally>(&from, &to, 3).await.unwrap(), None);
    let shared = admin::copy_sequence::<Wallet>(&from, &to, 1).await;
    assert_error!(shared, Err(AdminError::Refused), "cannot copy the sequence");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn former_shard_refuses_events_of_a_moved_aggregate(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let _ = open(&a, 1, 1).await;
    move_tally(&a, &b, 1).await;
    // One event and several events use different statements.
    for raises in 0..2 {
        let mut stale = Tally::open(1, 0);
        (0..raises).for_each(|_| stale.raise(1));
        let error = stale.save(&a.conn).await.unwrap_err();
        assert!(error.to_string().contains("has moved"), "{error}");
    }
    assert_eq!((a.rows("tallies").await, a.rows("outbox_events").await), (0, 1));

    let third = shard(Kind::Sqlite, "c").await;
    let from = a.begin().await;
    let to = third.begin().await;
    let error = admin::copy_sequence::<Tally>(&from, &to, 1).await.unwrap_err();
    assert!(error.to_string().contains("already moved"), "{error}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn root_that_has_left_without_events_can_move_back(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    a.run("INSERT INTO tallies (id, total, paid) VALUES (1, 0, false)").await;
    Tally::read(&a.conn, 1).await.unwrap().delete(&a.conn).await.unwrap();
    let _ = open(&b, 1, 2).await;
    move_tally(&b, &a, 1).await;
    assert_eq!(a.texts("SELECT producer_id FROM outbox_sequences WHERE last_sequence = 2").await, ["b"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn erasure_on_the_former_shard_takes_no_sequence_number(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let _ = open(&a, 1, 2).await;
    move_tally(&a, &b, 1).await;
    let erase = transact(&a.conn, async |tx: &Tx| Tally::erase(tx, 1_i64).await);
    let erasure = erase.await.unwrap();
    assert_eq!((erasure.events, a.rows("outbox_events").await), (2, 2));
    assert_eq!(a.texts("SELECT aggregate_id FROM outbox_audit WHERE kind = 'erase'").await, ["1"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn aggregate_cannot_move_while_it_has_a_timer(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let mut tally = open(&a, 1, 1).await;
    tally.schedule_timer("raise", chrono::Utc::now() + chrono::TimeDelta::days(1), Raised { by: 1, total: 1 });
    tally.save(&a.conn).await.unwrap();

    let from = a.begin().await;
    let to = b.begin().await;
    let error = admin::copy_sequence::<Tally>(&from, &to, 1).await.unwrap_err();
    assert!(error.to_string().contains("has the timer `raise`"), "{error}");
    from.rollback().await.unwrap();

    let cancel = async |tx: &Tx| Tally::cancel_timer_for(tx, 1_i64, "raise").await;
    assert!(transact(&a.conn, cancel).await.unwrap());
    let from = a.begin().await;
    assert_eq!(admin::copy_sequence::<Tally>(&from, &to, 1).await.unwrap(), Some(1));
}

/// Copies the rows of tallies and their sequences, like a tool that knows nothing about the outbox.
async fn copy_tables(from: &TestDb, to: &TestDb) {
    for row in tally::Entity::find().all(&from.conn).await.unwrap() {
        let filter = format!("FROM outbox_sequences WHERE sequence_id = '{}'", row.id);
        let last = from.count(&format!("SELECT last_sequence {filter}")).await;
        let producer = from.texts(&format!("SELECT producer_id {filter}")).await.remove(0);
        let values = format!("'tally', '{}', {last}, '{producer}', NULL", row.id);
        to.run(&format!("INSERT INTO outbox_sequences VALUES ({values})")).await;
        tally::Entity::insert(tally::ActiveModel::from(row)).exec_without_returning(&to.conn).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn sequences_continue_in_a_copy_without_the_meta_table(kind: Kind) {
    let old = shard(kind, "old").await;
    let new = shard(kind, "new").await;
    let inbox = Inbox::new().await;
    let mut tally = open(&old, 1, 1).await;
    inbox.consume(&publish(&old).await, 1).await;
    copy_tables(&old, &new).await;
    raise(&new, &mut tally).await;
    assert_eq!(inbox.consume(&publish(&new).await, 2).await, ["old/tally/1 1", "old/tally/1 2"]);
    inbox.assert_complete(&[&new], 1).await;

    admin::unstable::set_producer_id(&new.conn, "old").await.unwrap();
    let _ = open(&new, 2, 1).await;
    assert_eq!(inbox.consume(&publish(&new).await, 3).await[2], "old/tally/2 1");
}

/// Leaves tally 1 in `a`, and tally 2 in its copy `b`.
async fn split(a: &TestDb, b: &TestDb) {
    copy_tables(a, b).await;
    admin::unstable::set_producer_id(&b.conn, "b").await.unwrap();
    for (db, other) in [(a, 2), (b, 1)] {
        let filter = format!("sequence_name = 'tally' AND sequence_id = '{other}'");
        db.run(&format!("DELETE FROM tallies WHERE id = {other}")).await;
        db.run(&format!("DELETE FROM outbox_events WHERE {filter}")).await;
        db.run(&format!("UPDATE outbox_sequences SET last_sequence = 0, moved_after = 0 WHERE {filter}")).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_half_of_a_split_is_not_accepted_as_lost(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "a").await;
    let inbox = Inbox::new().await;
    let _ = open(&a, 1, 1).await;
    let mut second = open(&a, 2, 1).await;
    inbox.project(&publish(&a).await, 2).await;
    split(&a, &b).await;
    raise(&b, &mut second).await;
    inbox.project(&publish(&b).await, 3).await;

    let result = inbox.rebuild(&[&a], identity).await;
    assert!(matches!(result, Err(RebuildError::IncompleteHistory(_))), "{result:?}");
    assert_eq!(inbox.0.rows("seen").await, 3);
    let error = Tally::open(2, 0).save(&a.conn).await.unwrap_err();
    assert!(error.to_string().contains("has moved"), "{error}");
    // `copy_tables` omits the log, so the second tally's first event is in neither half.
    inbox.rebuild(&[&a, &b], |request| request.accept_partial_history(true)).await.unwrap();
    assert_eq!(inbox.0.texts("SELECT event FROM seen ORDER BY event").await, ["a/tally/1 1", "a/tally/2 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn split_shards_continue_their_halves(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "a").await;
    let inbox = Inbox::new().await;
    let mut first = open(&a, 1, 1).await;
    let mut second = open(&a, 2, 1).await;
    inbox.consume(&publish(&a).await, 2).await;
    split(&a, &b).await;
    raise(&a, &mut first).await;
    raise(&b, &mut second).await;
    let _ = open(&b, 3, 1).await;
    let mut seen = inbox.consume(&[publish(&a).await, publish(&b).await].concat(), 5).await;
    seen.sort();
    assert_eq!(seen, ["a/tally/1 1", "a/tally/1 2", "a/tally/2 1", "a/tally/2 2", "b/tally/3 1"]);
    inbox.assert_complete(&[&a, &b], 3).await;
}

/// Appends an event of the tenant's tally 1, and returns its sequence number.
async fn append_as(db: &TestDb, tenant: &str) -> Result<i64, SaveError> {
    let append = transact(&db.conn, async |tx: &Tx| {
        let stored = TenantTally::append(tx, 1_i64, Raised { by: 1, total: 1 }).await?;
        Ok::<_, SaveError>(stored.aggregate_sequence)
    });
    with_tenant(tenant, append).await
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn poison_event_does_not_block_the_same_id_of_another_tenant(db: TestDb) {
    for (tenant, sequence) in [("acme", 1), ("zeta", 1), ("acme", 2), ("zeta", 2)] {
        assert_eq!(append_as(&db, tenant).await.unwrap(), sequence);
    }
    assert!(matches!(append_as(&db, &"x".repeat(254)).await, Err(SaveError::Key { .. })));

    let decide = |event: &Envelope| match event.context.headers[TENANT_HEADER].as_str() {
        "acme" => Err(PublishError::rejected("poison")),
        _ => Ok(()),
    };
    let recorder = Recorder::new();
    let relay = start_relay(&db, Failing { recorder: recorder.clone(), decide }).await;
    within(recorder.wait_for(2)).await;
    db.until("SELECT count(*) FROM outbox_holds WHERE sequence_id = 'acme/1' AND state = 'quarantined'", 1).await;
    relay.stop().await.unwrap();
    let events = recorder.log();
    let inbox = Inbox::new().await;
    assert!(events.iter().all(|event| event.context.aggregate_id == "1"));
    let seen = inbox.consume(&events, 2).await;
    assert!(seen[0].ends_with("/tenant_tally/zeta/1 1") && seen[1].ends_with("/tenant_tally/zeta/1 2"), "{seen:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tenants_do_not_share_idempotency_keys(db: TestDb) {
    let requests = [("a", "b/c", 1_i64, 1), ("z", "b/c", 2, 2), ("a/b", "c", 3, 3), ("a", "b/c", 4, 1)];
    for (tenant, key, response, expected) in requests {
        let key = IdempotencyKey::new(key, "body");
        let request = transact_once(&db.conn, key, async move |_: &Tx| Ok::<_, sea_orm::DbErr>(response));
        assert_eq!(with_tenant(tenant, request).await.unwrap(), expected);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn saga_belongs_to_the_tenant_of_its_start_event(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for tenant in ["acme", "acme", "zeta"] {
        let mut event = envelope(&placed(1));
        event.context.headers.insert(TENANT_HEADER.into(), tenant.into());
        shop.broker.settle(&event).await;
    }
    shop.stop().await;
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_events").await, ["acme/1"]);
    // The repeated start is ignored, but that of the other tenant is kept.
    assert_eq!(db.rows("outbox_consumer_parked").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tenant_changes_only_its_own_timers(db: TestDb) {
    db.create_table(tally::Entity).await;
    let tomorrow = chrono::Utc::now() + chrono::TimeDelta::days(1);
    let mut tally = TenantTally::new(tally::Model { id: 1, total: 0, paid: false });
    tally.schedule_timer("raise", tomorrow, Raised { by: 1, total: 1 });
    with_tenant("acmé", tally.save(&db.conn)).await.unwrap();
    for (tenant, is_owner) in [("acm", false), ("acmé", true)] {
        let change = transact(&db.conn, async |tx: &Tx| {
            let is_listed = !TenantTally::timers_for(tx, 1_i64).await?.is_empty();
            let is_cancelled = TenantTally::cancel_timer_for(tx, 1_i64, "raise").await?;
            TenantTally::schedule_timer_for(tx, 1_i64, "raise", tomorrow, Raised { by: 2, total: 2 }).await?;
            Ok::<_, SaveError>([is_listed, is_cancelled])
        });
        assert_eq!(with_tenant(tenant, change).await.unwrap(), [is_owner; 2]);
        assert_eq!(db.rows("outbox_timers").await, 2);
    }
}

#[outbox_runtime::aggregate(name = "tenant_tally", events(Raised), tenant)]
#[derive(Clone, Debug)]
pub struct TenantTally {
    row: tally::Model,
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn modify_each_serves_one_tenant(db: TestDb) {
    db.create_table(tally::Entity).await;
    db.run("INSERT INTO tallies VALUES (1, 0, false), (2, 0, false)").await;
    let emit = |root: &mut TenantTally| {
        root.emit(Raised { by: 0, total: 0 });
    };
    let call = |id: i64| TenantTally::modify_each(&db.conn, tally::Entity::find_by_id(id), emit).into_future();
    assert!(matches!(call(1).await, Err(ModifyEachError::Refused { .. })));
    let error = with_tenant("a\0", call(1)).await.unwrap_err();
    assert!(matches!(&error, ModifyEachError::Refused { problem, .. } if problem.contains("is invalid")), "{error}");
    for (tenant, id) in [("acme", 1), ("globex", 2)] {
        assert_eq!(with_tenant(tenant, call(id)).await.unwrap().accepted, 1);
    }
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_events ORDER BY 1").await, ["acme/1", "globex/2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_that_requires_a_tenant_keeps_its_events_until_it_has_one(kind: Kind) {
    let db = shard(kind, "a").await;
    let mut root = TenantTally::new(tally::Model { id: 1, total: 1, paid: false });
    root.emit(Raised { by: 1, total: 1 });
    let error = root.save(&db.conn).await.unwrap_err();
    assert_error!(error, SaveError::Refused, "cannot use aggregate", "`tenant_tally`");
    assert_eq!((db.rows("tallies").await, db.rows("outbox_sequences").await), (0, 0));

    with_tenant("acme", root.save(&db.conn)).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE sequence_id = 'acme/1'").await, 1);
    assert_error!(root.delete(&db.conn).await, Err(SaveError::Refused), "cannot use aggregate");
    assert_eq!(db.rows("tallies").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn append_erase_and_copy_fail_without_a_required_tenant(db: TestDb) {
    let tx = db.begin().await;
    let appended = TenantTally::append(&NotCancelSafe(&tx), 1_i64, Raised { by: 1, total: 1 }).await;
    assert_error!(appended, Err(SaveError::Refused), "cannot use aggregate");
    tx.rollback().await.unwrap();
    let tx = db.begin().await;
    assert_error!(
        TenantTally::erase(&NotCancelSafe(&tx), 1_i64).await,
        Err(SaveError::Refused),
        "cannot use aggregate"
    );
    tx.rollback().await.unwrap();
    let options = erasure::EraseOptions::default();
    let erased = erasure::erase(&db.conn, "tenant_tally", "1", Audit::new("ada", "request"), options).await;
    assert!(format!("{erased:?}").contains("requires a tenant; use `with_tenant`"), "{erased:?}");
    assert_eq!((db.rows("outbox_sequences").await, db.rows("outbox_audit").await), (0, 0));

    let tx = db.begin().await;
    let copied = admin::copy_sequence::<TenantTally>(&tx, &tx, 1).await;
    assert_error!(copied, Err(AdminError::Refused), "cannot copy the sequence");
    with_tenant("acme", TenantTally::append(&NotCancelSafe(&tx), 1_i64, Raised { by: 1, total: 1 })).await.unwrap();
    assert_eq!(with_tenant("acme", TenantTally::erase(&NotCancelSafe(&tx), 1_i64)).await.unwrap().events, 1);
    tx.commit().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_unavailable_without_a_required_tenant(kind: Kind) {
    let db = shard(kind, "a").await;
    let tomorrow = chrono::Utc::now() + chrono::TimeDelta::days(1);
    let mut root = TenantTally::new(tally::Model { id: 1, total: 1, paid: false });
    root.schedule_timer("raise", tomorrow, Raised { by: 1, total: 1 });
    with_tenant("acme", root.save(&db.conn)).await.unwrap();

    let list = async |tx: &Tx| TenantTally::timers_for(tx, 1_i64).await;
    let listed = transact(&db.conn, list).await;
    assert_error!(listed, Err(SaveError::Refused), "cannot use aggregate");
    let cancel = async |tx: &Tx| TenantTally::cancel_timer_for(tx, 1_i64, "raise").await;
    let cancelled = transact(&db.conn, cancel).await;
    assert_error!(cancelled, Err(SaveError::Refused), "cannot use aggregate");

    let list = async |tx: &Tx| TenantTally::timers_for(tx, 1_i64).await;
    let listed = with_tenant("acme", transact(&db.conn, list)).await.unwrap();
    assert_eq!((listed.len(), listed[0].name.as_str(), listed[0].tenant.as_deref()), (1, "raise", Some("acme")));
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn sql_append_fails_without_a_required_tenant() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("SELECT outbox_declare_aggregate('renamed_tally', formerly => 'tenant_tally')").await;
    for name in ["tenant_tally", "renamed_tally"] {
        let append = |headers: &str| format!("SELECT outbox_append('{name}', '1', 'e', 1, '{{}}', '{headers}')");
        let error = db.conn.execute_unprepared(&append("{}")).await.unwrap_err();
        assert!(error.to_string().contains("requires a tenant"), "{error}");
        db.run(&append(r#"{"outbox-tenant": "acme"}"#)).await;
    }
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_events").await, ["acme/1"; 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_from_before_a_tenant_was_required_remain_erasable(db: TestDb) {
    let tx = db.begin().await;
    with_tenant("acme", TenantTally::append(&NotCancelSafe(&tx), 1_i64, Raised { by: 1, total: 1 })).await.unwrap();
    tx.commit().await.unwrap();
    db.run("UPDATE outbox_events SET sequence_id = '1', headers = '{}'").await;
    db.run("UPDATE outbox_sequences SET sequence_id = '1'").await;
    let options = erasure::EraseOptions { partial: true, force: false, dry_run: false };
    let erased = Box::pin(erasure::erase(&db.conn, "tenant_tally", "1", Audit::new("ada", "request"), options));
    assert_eq!(erased.await.unwrap().events, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn migrate_adds_but_never_clears_a_tenant_requirement(db: TestDb) {
    let required = "SELECT aggregate_type FROM outbox_aggregates \
        WHERE requires_tenant AND aggregate_type IN ('tally', 'tenant_tally') ORDER BY 1";
    assert_eq!(db.texts(required).await, ["tenant_tally"]);
    db.run("UPDATE outbox_aggregates SET requires_tenant = (aggregate_type = 'tally')").await;
    db.migrate().await;
    assert_eq!(db.texts(required).await, ["tally", "tenant_tally"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn moved_aggregate_of_a_tenant_is_rebuilt_from_both_logs(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let inbox = Inbox::new().await;
    append_as(&a, "acme").await.unwrap();
    let from = a.begin().await;
    let to = b.begin().await;
    with_tenant("acme", admin::copy_sequence::<TenantTally>(&from, &to, 1)).await.unwrap();
    to.commit().await.unwrap();
    from.commit().await.unwrap();
    append_as(&b, "acme").await.unwrap();
    append_as(&b, "zeta").await.unwrap();
    inbox.project(&[publish(&a).await, publish(&b).await].concat(), 3).await;

    let partial = inbox.rebuild(&[&a], identity).await;
    assert!(matches!(partial, Err(RebuildError::IncompleteHistory(_))), "{partial:?}");
    inbox.rebuild(&[&b, &a], identity).await.unwrap();
    let seen = inbox.0.texts("SELECT event FROM seen ORDER BY event").await;
    assert_eq!(seen, ["a/tenant_tally/acme/1 1", "a/tenant_tally/acme/1 2", "b/tenant_tally/zeta/1 1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_a_forgotten_shard_are_not_accepted_as_lost(kind: Kind) {
    let a = shard(kind, "a").await;
    let b = shard(kind, "b").await;
    let inbox = Inbox::new().await;
    let mut tally = open(&a, 1, 1).await;
    move_tally(&a, &b, 1).await;
    raise(&b, &mut tally).await;
    raise(&b, &mut tally).await;
    let early = publish(&a).await;
    let late = publish(&b).await;
    let projected = Inbox::new().await;

    // The second shard's event is first parked, and then applied.
    for (events, applied, parked) in [(vec![early[0].clone(), late[1].clone()], 1, 1), (vec![late[0].clone()], 3, 0)] {
        inbox.consume(&events, applied).await;
        assert_eq!(inbox.reset_positions(&[&a]).await.unwrap(), admin::unstable::ResetPositions::default());
        projected.project(&events, applied).await;
        let result = projected.rebuild(&[&a], identity).await;
        assert!(matches!(result, Err(RebuildError::IncompleteHistory(_))), "{result:?}");
        for Inbox(db) in [&inbox, &projected] {
            assert_eq!((db.rows("seen").await, db.rows("outbox_consumer_parked").await), (applied, parked));
        }
    }

    // The second shard loses its last commit.
    b.run("DELETE FROM outbox_events WHERE aggregate_sequence = 3").await;
    b.run("UPDATE outbox_sequences SET last_sequence = 2").await;
    projected.rebuild(&[&a, &b], |request| request.accept_partial_history(true)).await.unwrap();
    assert_eq!(projected.0.rows("seen").await, 2);
    assert_eq!(inbox.reset_positions(&[&a, &b]).await.unwrap().positions, 1);
    raise(&b, &mut tally).await;
    assert_eq!(inbox.consume(&publish(&b).await, 4).await[2..], ["a/tally/1 3"; 2]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn sql_append_continues_the_sequence_of_a_tenant() {
    let db = shard(Kind::Postgres, "a").await;
    append_as(&db, "acme/~").await.unwrap();
    admin::unstable::set_producer_id(&db.conn, "b").await.unwrap();
    db.run(r#"SELECT outbox_append('tenant_tally', '1', 'tally.raised', 1, '{}', '{"outbox-tenant": "acme/~"}')"#)
        .await;
    let keys = "SELECT concat_ws(' ', producer_id, sequence_id, aggregate_sequence) FROM outbox_events ORDER BY 1";
    assert_eq!(db.texts(keys).await, ["a acme~1~0/1 1", "a acme~1~0/1 2"]);
    let lane = lane_of("tenant_tally", "acme~1~0/1", 64).map(i32::from);
    assert!(db.log().await.iter().all(|event| event.lane == lane));
}

/// A publisher that reports a kind of broker and a topic.
struct To(&'static str, Option<&'static str>);

impl Publisher for To {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::broker(self.0, self.1)
    }
}

/// Returns why the relay is refused, or starts and stops it.
async fn refusal(db: &TestDb, publisher: impl Publisher, outbox_name: Option<&str>) -> Option<String> {
    let mut builder = long_lease_relay(&db.conn, publisher);
    if let Some(name) = outbox_name {
        builder = builder.outbox_name(name);
    }
    match builder.start().await {
        Ok(relay) => relay.stop().await.map(|()| None).unwrap(),
        Err(error @ RelayError::OtherService(_)) => Some(error.to_string()),
        Err(error) => panic!("{error:?}"),
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_of_another_service_is_refused(db: TestDb) {
    let shop = long_lease_relay(&db.conn, To("NATS", Some("shop"))).outbox_name("shop").start().await.unwrap();
    let message = refusal(&db, To("Kafka", None), Some("shop")).await.unwrap();
    assert!(message.contains("to `shop` on NATS, not to Kafka"), "{message}");
    assert!(refusal(&db, To("NATS", Some("billing")), Some("shop")).await.is_some());
    for (name, shown) in [(Some("billing"), "`billing`"), (None, "unset")] {
        let message = refusal(&db, To("NATS", Some("shop")), name).await.unwrap();
        assert!(message.contains(&format!("is `shop`, but this program's is {shown}")), "{message}");
    }
    assert_eq!(refusal(&db, To("NATS", Some("shop")), Some("shop")).await, None);
    shop.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn owner_is_not_reset_while_a_relay_publishes(db: TestDb) {
    let audit = || Audit::new("ada", "Kafka");
    let relay = long_lease_relay(&db.conn, To("NATS", None)).start().await.unwrap();
    drop(within(relay.status().wait_for(|status| status.lanes > 0)).await.unwrap());
    let result = admin::unstable::reset_owner(&db.conn, audit()).await;
    assert_error!(result, Err(AdminError::Refused), "publishes this outbox");
    assert!(refusal(&db, To("Kafka", None), None).await.is_some());

    relay.stop().await.unwrap();
    // A crashed relay leaves expired leases.
    let past = if db.kind == Kind::Sqlite { "1" } else { "'2020-01-01 00:00:00'" };
    db.run(&format!("UPDATE outbox_lanes SET claimed_by = 'crashed', claim_until = {past}")).await;
    admin::unstable::reset_owner(&db.conn, audit()).await.unwrap();
    assert_eq!(refusal(&db, To("Kafka", None), None).await, None);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_relay_keeps_its_outbox_until_the_owner_is_reset(db: TestDb) {
    // A publisher that does not report its broker neither sets nor clears that of the owner.
    assert_eq!(refusal(&db, Recorder::new(), None).await, None);
    assert_eq!(refusal(&db, To("NATS", Some("shop")), None).await, None);
    assert_eq!(refusal(&db, Recorder::new(), None).await, None);
    assert!(refusal(&db, To("NATS", None), None).await.is_some());
    assert!(refusal(&db, To("NATS", Some("shop")), Some("shop")).await.unwrap().contains("is unset"));
    assert!(refusal(&db, To("NATS", Some("billing")), None).await.is_some());
    let message = refusal(&db, To("Kafka", None), None).await.unwrap();
    assert!(message.contains("`shop` on NATS") && message.contains("`outbox reset-owner --reason TEXT`"), "{message}");

    let reset = |flag: &'static str| ["reset-owner", "--actor", "ada", "--reason", "Kafka", flag];
    outbox_ok(&db, &reset("--dry-run")).await;
    assert!(refusal(&db, To("Kafka", None), None).await.is_some());
    outbox_ok(&db, &reset("--yes")).await;
    // Without an owner, nothing is recorded.
    admin::unstable::reset_owner(&db.conn, Audit::new("bob", "again")).await.unwrap();
    let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!((entries.len(), &*entries[0].kind, &*entries[0].actor), (1, "reset_owner", "ada"));
    assert!(entries[0].event_id.is_nil() && entries[0].consumer.is_none());
    assert_eq!(refusal(&db, To("Kafka", None), None).await, None);
    assert!(refusal(&db, To("NATS", Some("shop")), None).await.is_some());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn one_of_two_services_that_start_together_owns_the_outbox(db: TestDb) {
    let start = |broker: &'static str| Box::pin(refusal(&db, To(broker, None), None));
    let (nats, kafka) = tokio::join!(start("NATS"), start("Kafka"));
    assert_ne!(nats.is_some(), kafka.is_some(), "{nats:?} {kafka:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn migrate_compares_only_a_name_that_it_was_given(db: TestDb) {
    let options = MigrateOptions::default();
    // Only a relay records a name.
    options.outbox_name("billing").run(&db.conn).await.unwrap();
    assert_eq!(refusal(&db, To("NATS", None), Some("shop")).await, None);

    db.run("DELETE FROM outbox_aggregates").await;
    let message = options.outbox_name("billing").run(&db.conn).await.unwrap_err().to_string();
    assert!(message.contains("is `shop`, but this program's is `billing`"), "{message}");
    assert!(message.contains("own database"), "{message}");
    assert_eq!(db.rows("outbox_aggregates").await, 0);

    options.outbox_name("billing").inbox_only().run(&db.conn).await.unwrap();
    options.outbox_name("shop").run(&db.conn).await.unwrap();
    options.run(&db.conn).await.unwrap();
}
