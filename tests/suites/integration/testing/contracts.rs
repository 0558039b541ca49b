//! Contracts between handlers and the lock files of their producers.
#![allow(dead_code, reason = "the events are only decoded")]

use std::{collections::BTreeMap, time::Duration};

use outbox_runtime::{ServiceBuilder, event::Erased, prelude::*, saga::Saga, testing::Contracts};
use sea_orm::DatabaseConnection;

use crate::schema::{LockDir, assert_contains, single_problem};

/// A contracts crate.
pub mod shop {
    use super::{BTreeMap, Deserialize, DomainEvent, JsonSchema, Serialize};

    pub const MODULE: &str = module_path!();

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.sold", version = 3, formerly = "pact.bought")]
    #[changed(in = 2, renamed(price => cents))]
    #[changed(in = 3, added(note = None), compatible)]
    pub struct Sold {
        cents: i64,
        note: Option<String>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.filled", version = 1)]
    pub struct Filled {
        lines: Vec<Line>,
        payment: Payment,
        labels: BTreeMap<String, String>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    struct Line {
        #[serde(skip_serializing_if = "Option::is_none")]
        colour: Option<String>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "type")]
    enum Payment {
        Card { holder: Option<String> },
        Cash { till: u8 },
    }
}

/// An earlier release of `shop`.
mod earlier {
    use outbox_runtime::prelude::*;

    pub const MODULE: &str = module_path!();

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.bought", version = 1)]
    pub struct Bought {
        price: i64,
    }
}

/// A service that emits one type, and reads another with its own struct.
pub mod depot {
    use outbox_runtime::prelude::*;

    pub const MODULE: &str = module_path!();

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.packed", version = 1)]
    pub struct Packed {
        note: Option<String>,
    }

    #[aggregate(name = "pact.depot", key = String, events(Packed))]
    pub struct Depot;

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.filled", version = 1)]
    pub struct Filled {
        lnies: Option<u8>,
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "pact.packed", version = 1)]
struct Misspelled {
    ntoe: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "pact.pack", version = 1)]
struct Pack {}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "pact.packing", version = 1)]
struct Packing {}

pub fn saga<Reply: Payload>() -> Saga {
    Saga::builder::<Packing, u8>("packing")
        .starts_on(|_: shop::Sold| (1, Packing {}))
        .step("pack", Duration::from_secs(1), |_| Pack {})
        .done_on::<Reply>(|_| 1)
        .read_only()
        .build()
        .unwrap()
}

pub fn service() -> ServiceBuilder {
    Service::builder(DatabaseConnection::default())
}

#[allow(clippy::unused_async, reason = "handlers are async")]
pub async fn ignore<E>(_: E, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

fn consumer(configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Contracts {
    Contracts::new(&service().consumer("billing", configure))
}

fn handler<E: EventSet + Send + 'static>() -> Contracts {
    consumer(|consumer| consumer.on(ignore::<E>))
}

fn lock(releases: &[&str]) -> LockDir {
    let locks = LockDir::new();
    for module in releases {
        locks.lock().within(module).add_missing(true).check().unwrap();
    }
    locks
}

/// Checks against the lock files of `shop`, as if another crate had declared its events.
fn check(contracts: Contracts) -> Result<(), outbox_runtime::schema::LockError> {
    let locks = lock(&[earlier::MODULE, shop::MODULE]);
    for file in ["pact.bought.json", "pact.sold.json", "pact.filled.json"] {
        locks.replace(file, r#""crate": ""#, r#""crate": "other_"#);
    }
    contracts.producer(locks.path()).check()
}

#[track_caller]
fn assert_problem(contracts: Contracts, part: &str) {
    assert_contains(&single_problem(check(contracts).map(|()| Vec::new())), part);
}

#[test]
fn shared_structs_saga_commands_and_built_in_events_pass() {
    #[derive(EventSet)]
    enum All {
        Sold(shop::Sold),
        Filled(Box<shop::Filled>),
        Packed(depot::Packed),
        Erased(Erased),
    }
    check(handler::<All>()).unwrap();
    check(handler::<Envelope>()).unwrap();
    let sender = service().consumer("pack", |consumer| consumer.saga(saga::<depot::Packed>()));
    check(handler::<Pack>().service(&sender)).unwrap();
}

#[test]
fn type_without_a_producer_must_be_declared() {
    assert_problem(handler::<Pack>(), "`billing` handles `pact.pack`, which has no producer");
    check(handler::<Pack>().foreign("pact.pack")).unwrap();
    check(handler::<Pack>().unreleased("pact.pack", 1)).unwrap();
    assert_problem(handler::<earlier::Bought>(), "renamed to `pact.sold`");
    assert_problem(handler::<Envelope>().producer("no/such/directory"), "no/such/directory is missing");
}

#[test]
fn misspelled_field_is_found_in_every_kind_of_handler() {
    struct View;
    impl From<Misspelled> for View {
        fn from(_: Misspelled) -> Self {
            Self
        }
    }
    #[derive(EventSet)]
    enum Viewed {
        #[event(from = Misspelled)]
        Packed(View),
    }
    #[derive(EventSet)]
    #[event(split(Misspelled, with = reject))]
    enum Split {
        Sold(shop::Sold),
    }
    fn reject(_: Misspelled, _: &EventContext) -> Result<Vec<Split>, BoxError> {
        Err("rejects generated values".into())
    }
    for contracts in [
        handler::<Misspelled>(),
        handler::<Box<Misspelled>>(),
        handler::<Viewed>(),
        handler::<Split>(),
        consumer(|consumer| consumer.on_batch(async |_: Vec<(Misspelled, Delivery)>, _: &Tx| Ok(()))),
        consumer(|consumer| consumer.effects(async |_: Misspelled, _: Delivery, _: Effects| anyhow::Ok(()))),
        consumer(|consumer| consumer.saga(saga::<Misspelled>())),
    ] {
        assert_problem(contracts.clone(), "reads `ntoe`, which `pact.packed` version 1");
        check(contracts.ignore_field("pact.packed", "ntoe")).unwrap();
    }
}

#[test]
fn nested_fields_are_compared_per_variant() {
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.filled", version = 1)]
    struct Nested {
        #[serde(alias = "lines")]
        items: Vec<Line>,
        payment: Payment,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    struct Line {
        color: Option<String>,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "type")]
    enum Payment {
        Card { holder: Option<String> },
        Cash { holder: Option<String> },
    }
    assert_problem(handler::<Nested>(), "reads `items[].color`, `payment[type = Cash].holder`, which");
}

#[test]
fn serde_attributes_and_additional_variants_pass() {
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.filled", version = 1)]
    struct Adapted {
        #[serde(default, rename = "lines")]
        items: Vec<Line>,
        #[serde(flatten)]
        rest: Rest,
        #[serde(skip)]
        cache: u8,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    struct Line {
        #[serde(alias = "colour")]
        color: Option<String>,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    struct Rest {
        #[serde(alias = "payment")]
        method: Option<Payment>,
        labels: Labels,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    struct Labels {
        campaign: Option<String>,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "type")]
    enum Payment {
        Cash {
            till: i64,
        },
        Voucher {
            code: Option<String>,
        },
        #[serde(other)]
        Other,
    }
    check(handler::<Adapted>()).unwrap();
}

#[test]
fn mismatched_type_and_unknown_variant_are_reported() {
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.packed", version = 1)]
    struct Retyped {
        note: Option<i64>,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.filled", version = 1)]
    struct CashOnly {
        payment: Payment,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "type")]
    enum Payment {
        Cash,
    }
    assert_problem(handler::<Retyped>(), "does not match its schema at `note`");
    assert_problem(handler::<CashOnly>(), "unknown variant `Card`");
}

#[test]
fn newer_versions_must_be_compatible_and_older_ones_need_upcasters() {
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.sold", version = 1)]
    struct First {
        price: i64,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.sold", version = 2, since = 2)]
    struct Recent {
        cents: i64,
        note: Option<String>,
    }
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.sold", version = 2)]
    #[changed(in = 2, renamed(prize => cents))]
    struct WrongHistory {
        cents: Option<i64>,
    }
    assert_problem(handler::<First>(), "version 3 is newer");
    assert_problem(handler::<WrongHistory>(), "reads `prize`, which `pact.sold` version 1");
    check(handler::<Recent>()).unwrap();
    let projection = |skips| {
        Contracts::new(&service().projection("sales", |sales| sales.on(ignore::<Recent>).skip_older_versions(skips)))
    };
    assert_problem(projection(false), "version 1 is older");
    check(projection(false).ignore_version("pact.sold", 1)).unwrap();
    check(projection(true)).unwrap();
}

#[test]
fn unreleased_version_must_be_declared() {
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "pact.packed", version = 2)]
    #[changed(in = 2, added(grams = None))]
    struct Next {
        note: Option<String>,
        grams: Option<u32>,
    }
    assert_problem(handler::<Next>(), "its producer is at version 1");
    check(handler::<Next>().unreleased("pact.packed", 2)).unwrap();
}

#[test]
fn lock_of_a_type_that_is_only_read_is_not_a_producer() {
    let locks = lock(&[depot::MODULE]);
    let own = handler::<depot::Filled>().producer(locks.path());
    assert_contains(&own.check().unwrap_err().to_string(), "has no producer");
    assert_problem(own, "reads `lnies`");
    check(handler::<shop::Filled>().producer(locks.path())).unwrap();
}
