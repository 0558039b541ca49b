//! Changes to consumers, projections and indexes between two releases.
#![allow(dead_code, reason = "the lock reads the fields")]

use std::{fs, time::Duration};

use anyhow::Result;
use outbox_runtime::{
    Envelope, ServiceBuilder,
    consumer::{ExternalIndex, IndexWrite},
    prelude::*,
    saga::Saga,
    schema::SchemaLock,
};
use outbox_test_support::fixtures::tally::Opened;
use sea_orm::DatabaseConnection;

use super::{LockDir, assert_contains, git_baseline::git, single_problem, values::revision};

revision!(sold: #[event(type = "read.sold", version = 1)] { pub cents: u8 });
revision!(paid: #[event(type = "read.paid", version = 1)] { pub cents: u8 });
revision!(added: #[event(type = "read.added", version = 1)] { pub cents: u8 });
revision!(stocking: #[event(type = "read.stocking", version = 1)] { pub cents: u8 });
revision!(closed: #[event(type = "read.closed", version = 1, redact(farewell))] { farewell: String });
revision!(bought: #[event(type = "read.bought", version = 1, formerly = "read.sold")] { cents: u8 });

macro_rules! entity {
    ($module:ident { $($fields:tt)* }) => {
        mod $module {
            use sea_orm::entity::prelude::*;

            #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
            #[sea_orm(table_name = "totals")]
            pub struct Model {
                #[sea_orm(primary_key)]
                $($fields)*
            }

            #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
            pub enum Relation {}

            impl ActiveModelBehavior for ActiveModel {}
        }
    };
}

entity!(narrow { pub id: i64 });
entity!(wide { pub id: i64, pub tax: i64 });

#[allow(clippy::unused_async, reason = "the signature of a handler")]
async fn handle<E>(_: E, _: Delivery, _: &Tx) -> Result<()> {
    Ok(())
}

struct Search;

impl ExternalIndex for Search {
    type Event = sold::Event;
    type Id = i64;
    type Document = String;

    async fn affected(&self, _: sold::Event, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn ids(&self, _: Option<i64>, _: u64, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn load(&self, _: &[i64], _: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        Ok(Vec::new())
    }

    async fn send(&self, _: Vec<IndexWrite<i64, String>>) -> Result<()> {
        Ok(())
    }
}

fn empty() -> ServiceBuilder {
    Service::builder(DatabaseConnection::default())
}

fn consumer(name: &str, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> ServiceBuilder {
    empty().consumer(name, |consumer| configure(consumer.on(handle::<sold::Event>)))
}

fn billing() -> ServiceBuilder {
    consumer("billing", |consumer| consumer)
}

fn totals(configure: impl FnOnce(ProjectionBuilder) -> ProjectionBuilder) -> ServiceBuilder {
    empty().projection("totals", |projection| configure(projection.on(handle::<sold::Event>)))
}

fn within(lock: SchemaLock, modules: &[&str]) -> SchemaLock {
    modules.iter().fold(lock, |lock, module| lock.within(&format!("{}::{module}", module_path!())))
}

fn lock(locks: &LockDir, service: &ServiceBuilder) -> SchemaLock {
    within(locks.lock(), &["sold", "paid"]).service(service)
}

#[track_caller]
fn add(lock: SchemaLock) -> String {
    lock.add_missing(true).check().unwrap_or_else(|error| panic!("{error}")).join("\n")
}

/// Returns the only problem, which `add_missing` must not resolve.
#[track_caller]
fn problem(lock: SchemaLock) -> String {
    let lock = lock.add_missing(true);
    lock.check().unwrap_err();
    single_problem(lock.check())
}

fn released(service: &ServiceBuilder) -> LockDir {
    let locks = LockDir::new();
    add(lock(&locks, service));
    locks
}

/// Makes the lock predate an event type. The modules that `within` excludes count as dependencies.
fn forget(locks: &LockDir, event_type: &str) {
    let text = locks.read("readers/dependencies.txt");
    let line = text.lines().find(|line| line.ends_with(&format!(" {event_type}"))).unwrap();
    locks.replace("readers/dependencies.txt", &format!("{line}\n"), "");
}

fn merged(service: &ServiceBuilder) -> LockDir {
    let locks = released(service);
    commit(&locks);
    locks
}

fn commit(locks: &LockDir) {
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--message=locked"]);
}

#[test]
fn first_run_only_records() {
    let locks = LockDir::new();
    add(within(locks.lock(), &["sold", "paid"]));
    assert_contains(&single_problem(lock(&locks, &billing()).check()), "consumer `billing` is not locked yet");
    let lock = lock(&locks, &billing()).service(&totals(|totals| totals.entity(wide::Entity)).index("a/b", Search));
    assert_eq!(add(lock.clone()), "index `a/b` added\nconsumer `billing` added\nprojection `totals` added");
    assert_eq!(lock.check().unwrap(), [""; 0]);
    let stored: serde_json::Value = serde_json::from_str(&locks.read("readers/totals.json")).unwrap();
    let expected = serde_json::json!({
        "kind": "projection", "version": 1, "handles": ["read.sold"], "tables": { "totals": ["id", "tax"] },
    });
    assert_eq!(stored, expected);
    assert_eq!(locks.lock().event_types().unwrap(), ["read.paid", "read.sold"]);
}

#[test]
fn renamed_consumer_needs_stored_as() {
    let locks = released(&billing());
    let renamed = consumer("invoicing", |consumer| consumer.start_from(StartFrom::Beginning));
    assert_contains(&problem(lock(&locks, &renamed)), "add `.stored_as(\"billing\")`");
    assert!(!locks.path().join("readers/invoicing.json").exists());
    lock(&locks, &consumer("invoicing", |consumer| consumer.stored_as("billing"))).check().unwrap();
}

#[test]
fn removal_and_change_of_kind_need_acceptance() {
    let locks = released(&billing());
    assert_contains(&problem(lock(&locks, &empty().index("billing", Search))), "changed its kind to index");
    let without_services = within(locks.lock(), &["sold", "paid"]);
    assert_contains(&problem(without_services.clone()), "pass every service");
    without_services.without_readers().check().unwrap();

    assert_contains(&problem(lock(&locks, &empty())), "`OUTBOX_LOCK_ACCEPT=reader:billing cargo test`");
    assert_contains(&add(lock(&locks, &empty()).accept("reader:billing")), "outbox consumers remove");
    lock(&locks, &empty()).check().unwrap();
    assert_contains(&problem(lock(&locks, &billing())), "has no start");
}

#[test]
fn note_names_the_types_that_a_rollback_would_park() {
    let locks = released(&billing());
    assert_eq!(
        add(lock(&locks, &consumer("billing", |consumer| consumer.on(handle::<paid::Event>)))),
        "consumer `billing` updated; it now handles `read.paid`, which an older release parks after a rollback"
    );
    let dropped = consumer("billing", |consumer| consumer.drop_event_type("read.paid"));
    assert_eq!(add(lock(&locks, &dropped)), "consumer `billing` updated");
}

#[test]
fn removed_handler_must_be_dropped() {
    let locks = released(&consumer("billing", |consumer| {
        consumer.effects(async |_: paid::Event, _: Delivery, _: Effects| anyhow::Ok(()))
    }));
    assert_contains(&problem(lock(&locks, &billing())), "add `.drop_event_type(\"read.paid\")`");
    let dropped = consumer("billing", |consumer| consumer.drop_event_type("read.paid"));
    assert_contains(&single_problem(lock(&locks, &dropped).check()), "has changes that are not locked yet");
    add(lock(&locks, &dropped));
}

#[test]
fn renamed_event_type_is_neither_lost_nor_gained() {
    let locks = released(&totals(|totals| totals));
    let renamed = empty().projection("totals", |totals| totals.on(handle::<bought::Event>));
    add(within(locks.lock(), &["bought", "paid"]).service(&renamed));
}

#[test]
fn new_consumer_of_a_locked_type_needs_a_start() {
    let locks = released(&empty());
    assert_contains(&problem(lock(&locks, &billing())), "events of `read.sold`");
    let audit = empty().consumer("audit", |consumer| consumer.on(handle::<Envelope>));
    assert_contains(&problem(lock(&locks, &audit)), "new consumer `audit` has no start");
    add(lock(&locks, &consumer("billing", |consumer| consumer.start_from(StartFrom::Now))));
}

/// Returns a service with a consumer of a type that an aggregate of this program emits.
fn welcome(start: StartFrom) -> ServiceBuilder {
    empty().consumer("welcome", |consumer| consumer.start_from(start).on(handle::<Opened>))
}

fn released_before(event_type: &str) -> LockDir {
    let locks = released(&empty());
    forget(&locks, event_type);
    locks
}

#[test]
fn consumer_of_a_newly_emitted_type_cannot_start_from_now() {
    let locks = released_before(Opened::TYPE);
    let text = problem(lock(&locks, &welcome(StartFrom::Now)));
    assert_contains(&text, "new consumer `welcome` starts from now, so it would miss the first events of the new type");
    assert_contains(&text, "help: use `.start_from(StartFrom::Beginning)`\n");

    let mixed = consumer("welcome", |consumer| consumer.start_from(StartFrom::Now).on(handle::<Opened>));
    let text = problem(lock(&locks, &mixed));
    assert_contains(&text, "help: use `StartFrom::At` with a time shortly before the deployment");
    assert_contains(&text, "effects for all earlier events of `read.sold`");
    add(lock(&locks, &welcome(StartFrom::Beginning)));
}

#[test]
fn optional_consumer_of_a_newly_emitted_type_is_accepted_once() {
    let locks = released_before(Opened::TYPE);
    let lock = lock(&locks, &welcome(StartFrom::Now));
    assert_contains(&problem(lock.clone()), "`OUTBOX_LOCK_ACCEPT=reader:welcome cargo test`");
    add(lock.clone().accept("reader:welcome"));
    lock.check().unwrap();
}

#[test]
fn start_from_now_passes_for_a_first_lock_an_old_type_or_another_programs_type() {
    released(&welcome(StartFrom::Now));
    add(lock(&released(&empty()), &welcome(StartFrom::Now)));
    let mail = empty().consumer("mail", |consumer| consumer.start_from(StartFrom::Now).on(handle::<added::Event>));
    add(lock(&released_before("read.added"), &mail));
}

/// Returns a service with a saga that starts on `Start`, sends `read.added` and waits for `Reply`.
fn restock<Start: Payload + 'static, Reply: Payload + 'static>() -> ServiceBuilder {
    let saga = Saga::builder::<stocking::Event, u8>("restock")
        .starts_on(|_: Start| (1, stocking::Event { cents: 1 }))
        .step("add", Duration::from_hours(1), |state| added::Event { cents: state.cents })
        .done_on(|_: &Reply| 1)
        .irreversible()
        .build()
        .unwrap();
    empty().consumer("restock", |consumer| consumer.start_from(StartFrom::Now).saga(saga))
}

#[test]
fn saga_that_starts_from_now_can_have_a_new_reply_but_no_new_start_event() {
    let locks = released_before(Opened::TYPE);
    let text = problem(lock(&locks, &restock::<Opened, paid::Event>()));
    assert_contains(&text, "new consumer `restock` starts from now");
    add(lock(&locks, &restock::<sold::Event, Opened>()));
}

#[test]
fn new_command_of_a_saga_counts_as_emitted() {
    let service = restock::<sold::Event, paid::Event>()
        .consumer("shelf", |consumer| consumer.start_from(StartFrom::Now).on(handle::<added::Event>));
    let text = problem(lock(&released_before("read.added"), &service));
    assert_contains(&text, "new consumer `shelf` starts from now");
}

#[test]
#[ignore = "requires git"]
fn type_that_was_locked_on_the_same_branch_is_new_to_the_baseline() {
    let locks = released_before(Opened::TYPE);
    commit(&locks);
    add(lock(&locks, &empty()));
    let lock = lock(&locks, &welcome(StartFrom::Now));
    add(lock.clone());
    assert_contains(&problem(lock.against("main")), "compared with `main`, new consumer `welcome` starts from now");
}

#[test]
fn type_stays_new_until_the_readers_pass() {
    let locks = released(&billing());
    forget(&locks, "read.added");
    let mail = || empty().consumer("mail", |consumer| consumer.on(handle::<added::Event>));
    let lock = within(lock(&locks, &mail()), &["added"]);
    assert_contains(&problem(lock.clone()), "consumer `billing` is locked");
    assert_contains(&add(lock.service(&billing())), "consumer `mail` added");
}

#[test]
fn types_of_dependencies_count_once_they_are_listed() {
    let locks = released(&empty());
    forget(&locks, "read.added");
    assert_contains(&single_problem(lock(&locks, &empty()).check()), "dependencies.txt");
    let mail = empty().consumer("mail", |consumer| consumer.on(handle::<added::Event>));
    add(lock(&locks, &mail));
    let texts = empty().consumer("texts", |consumer| consumer.on(handle::<added::Event>));
    assert_contains(&problem(lock(&locks, &mail).service(&texts)), "new consumer `texts` has no start");

    // A crate that was no dependency before may have had its events for years.
    fs::write(locks.path().join("readers/dependencies.txt"), "").unwrap();
    assert_contains(&problem(lock(&locks, &mail).service(&texts)), "new consumer `texts` has no start");
}

#[test]
fn projection_that_gains_something_needs_a_higher_version() {
    type Configure = fn(ProjectionBuilder) -> ProjectionBuilder;
    let changes: [(Configure, &str); 3] = [
        (|totals| totals.entity(wide::Entity), "the column `totals.tax`"),
        (|totals| totals.entity(narrow::Entity).table("days"), "the table `days`"),
        (|totals| totals.entity(narrow::Entity).on(handle::<paid::Event>), "a handler of `read.paid`"),
    ];
    for (change, gain) in changes {
        let locks = released(&totals(|totals| totals.entity(narrow::Entity)));
        let text = problem(lock(&locks, &totals(change)));
        assert_contains(&text, &format!("gained {gain} without a higher version"));
        assert_contains(&text, "set `.version(2)`");
        add(lock(&locks, &totals(|totals| change(totals).version(2))));
        assert_contains(&problem(lock(&locks, &totals(change))), "was lowered to version 1");
    }
}

#[test]
fn higher_version_needs_an_atomic_rebuild_or_permission() {
    type Configure = fn(ProjectionBuilder) -> ProjectionBuilder;
    let options: [(Configure, &str); 6] = [
        (|totals| totals.batch_size(1), "a `batch_size`"),
        (|totals| totals.batch_key(|_| None), "a `batch_key`"),
        (|totals| totals.rate_limit(10), "a rate limit"),
        (ProjectionBuilder::unmanaged_tables, "unmanaged tables"),
        (|totals| totals.reset(async |_: &Tx| Ok(())), "its own `reset`"),
        (|totals| ProjectionBuilder::from(totals.order_by_aggregate()), "`order_by_aggregate`"),
    ];
    for (configure, option) in options {
        let locks = released(&totals(configure));
        let raised = totals(|totals| configure(totals).version(2));
        let text = problem(lock(&locks, &raised));
        assert_contains(&text, "projection `totals` was raised to version 2, but cannot be rebuilt in one transaction");
        assert_contains(&text, &format!("because it has {option}"));
        assert_contains(&text, "a new name and new tables");
        assert_contains(&text, "add `.allow_incomplete_rebuild()`");
        add(lock(&locks, &totals(|totals| configure(totals).version(2).allow_incomplete_rebuild())));
        // An unchanged version needs no rebuild, and neither does a new projection.
        lock(&locks, &raised).check().unwrap();
        add(lock(&released(&empty()), &raised));
    }
}

#[test]
fn higher_version_is_suggested_together_with_its_permission() {
    let locks = released(&totals(|totals| totals.batch_size(1).entity(narrow::Entity)));
    let changed = |totals: ProjectionBuilder| totals.batch_size(1).entity(wide::Entity);
    let text = problem(lock(&locks, &totals(changed)));
    assert_contains(&text, "a new name and new tables");
    assert_contains(&text, "set `.version(2).allow_incomplete_rebuild()`");
    add(lock(&locks, &totals(|totals| changed(totals).version(2).allow_incomplete_rebuild())));
}

#[test]
fn projection_can_gain_a_new_type_or_an_entity_for_its_table() {
    let locks = released(&totals(|totals| totals.table("totals")));
    forget(&locks, "read.added");
    let service = totals(|totals| totals.entity(wide::Entity).on(handle::<added::Event>));
    add(within(lock(&locks, &service), &["added"]));
}

#[test]
fn projection_with_an_expiring_log_is_accepted_or_replaced() {
    let locks = released(&totals(|totals| totals.allow_log_expiry().entity(narrow::Entity)));
    let changed = lock(&locks, &totals(|totals| totals.allow_log_expiry().entity(wide::Entity)));
    let text = problem(changed.clone());
    assert!(text.contains("replace it") && !text.contains(".version("), "{text}");
    changed.clone().accept("reader:totals").check().unwrap();
    changed.check().unwrap();
}

#[test]
fn services_can_share_a_reader_but_not_a_name() {
    let locks = LockDir::new();
    add(lock(&locks, &billing()).service(&billing()));
    let other = consumer("billing", |consumer| consumer.on(handle::<paid::Event>));
    assert_contains(&problem(lock(&locks, &billing()).service(&other)), "two different readers");
}

#[test]
#[ignore = "requires git"]
fn regenerated_reader_is_compared_with_the_baseline() {
    let locks = merged(&billing());
    fs::remove_dir_all(locks.path().join("readers")).unwrap();
    let renamed = lock(&locks, &consumer("invoicing", |consumer| consumer.start_from(StartFrom::Beginning)));
    add(renamed.clone());
    assert_contains(&problem(renamed.clone().against("main")), "compared with `main`, consumer `billing` is locked");
    let text = problem(renamed.clone().redo("main"));
    assert_contains(&text, "`OUTBOX_LOCK_REDO=main OUTBOX_LOCK_ACCEPT=reader:billing cargo test`");
    add(renamed.clone().redo("main").accept("reader:billing"));
    assert_eq!(add(renamed.clone().redo("main")), "");
    renamed.against("main").check().unwrap();
}

#[test]
#[ignore = "requires git"]
fn redo_discards_drafts_and_resolves_conflicts() {
    let locks = merged(&totals(|totals| totals.table("days")));
    let draft = totals(|totals| totals.entity(narrow::Entity).version(2));
    add(lock(&locks, &draft.index("search", Search)));
    let reviewed = lock(&locks, &totals(|totals| totals.entity(wide::Entity).version(2)));
    assert_contains(&reviewed.check().unwrap_err().to_string(), "`OUTBOX_LOCK_REDO=origin/main cargo test`");
    assert_contains(&add(reviewed.clone().redo("main")), "discarded the draft of reader `search`");

    locks.replace("readers/totals.json", "{\n", "{\n<<<<<<< HEAD\n=======\n>>>>>>> main\n");
    assert_contains(&problem(reviewed.clone()), "has merge conflicts");
    add(reviewed.clone().redo("main"));
    reviewed.against("main").check().unwrap();
}

#[test]
#[ignore = "requires git"]
fn baseline_without_readers_counts_as_a_first_run() {
    let locks = LockDir::new();
    add(within(locks.lock(), &["sold", "paid"]));
    commit(&locks);
    add(lock(&locks, &billing()));
    let renamed = lock(&locks, &consumer("invoicing", |consumer| consumer));
    add(renamed.clone().redo("main"));
    renamed.against("main").check().unwrap();
}

#[test]
fn effects_of_a_type_with_redacted_fields_need_a_choice() {
    let service = |choose: fn(ConsumerBuilder) -> ConsumerBuilder| {
        consumer("billing", |consumer| {
            choose(consumer.effects(async |_: closed::Event, _: Delivery, _: Effects| anyhow::Ok(())))
        })
    };
    let locks = released(&billing());
    let check = |service: &ServiceBuilder| within(lock(&locks, service), &["closed"]);
    let found = problem(check(&service(|consumer| consumer)));
    assert_contains(&found, "consumer `billing` would fail to start: `read.closed` runs effects");
    assert_contains(&found, "`effects_for_erased_events()`");
    assert_contains(&found, "`skip_effects_for_erased_events()`");
    add(check(&service(ConsumerBuilder::effects_for_erased_events)));
    check(&service(ConsumerBuilder::skip_effects_for_erased_events)).check().unwrap();
    // Unchanged lock files do not excuse the missing choice.
    assert_eq!(problem(check(&service(|consumer| consumer))), found);
}
