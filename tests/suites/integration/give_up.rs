//! `on_give_up`, which runs in place of a quarantine.

use std::{future::pending, time::Duration};

use anyhow::{Result, anyhow, bail};
use outbox_runtime::{
    RetryPolicy, ServiceBuilder,
    admin::{
        Consumption,
        repair::{self, Audit, RepairFilter, Target},
        verify::{Action, Verdict},
        wait_for_consumer,
    },
    consumer::{Next, permanent, unavailable},
    event::{CAUSATION_HEADER, Erased},
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    consumer::fast_retries,
    retention::{age, fast_cleanup},
    saga::saga,
    test_service::{DAY, HOUR, assert_problem, calls, service},
    verify::{assert_report, verify},
};
use sea_orm::ConnectionTrait as _;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitee.invited", version = 1, redact(address))]
pub struct Invited {
    pub address: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitee.bounced", version = 1)]
pub struct Bounced {}

#[aggregate(name = "invitee", key = i64, events(Invited, Bounced))]
pub struct Invitee;

async fn prepare(db: &TestDb) {
    db.run("CREATE TABLE outcomes (line varchar(200) NOT NULL)").await;
}

async fn invite(db: &TestDb, id: i64, address: &str) {
    let event = Invited { address: address.into() };
    transact(&db.conn, async |tx| anyhow::Ok(Invitee::append(tx, id, event.clone()).await?)).await.unwrap();
}

async fn note(tx: &Tx, delivery: &Delivery, text: &str) -> Result<()> {
    let (id, number) = (delivery.aggregate_id(), delivery.aggregate_sequence());
    tx.execute_unprepared(&format!("INSERT INTO outcomes VALUES ('{id}/{number} {text}')")).await?;
    Ok(())
}

async fn outcomes(db: &TestDb) -> Vec<String> {
    db.texts("SELECT line FROM outcomes ORDER BY line").await
}

fn check(address: &str) -> Result<()> {
    match address {
        "full" => bail!("mailbox is full"),
        "malformed" => Err(permanent("no such mailbox")),
        "offline" => Err(unavailable("server is down")),
        _ => Ok(()),
    }
}

async fn send(event: Invited, _: Delivery, effects: Effects) -> Result<()> {
    Ok(effects.at_least_once("send", async move || Ok(check(&event.address)?)).await?)
}

async fn store(event: Invited, delivery: Delivery, tx: &Tx) -> Result<()> {
    note(tx, &delivery, "stored").await?;
    check(&event.address)
}

async fn mark(_: Invited, delivery: Delivery, tx: &Tx) -> Result<()> {
    note(tx, &delivery, &format!("given up after {}", delivery.attempt())).await
}

fn billing(db: &TestDb, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> ServiceBuilder {
    service(db).consumer("billing", |consumer| {
        configure(consumer.retries(fast_retries()).skip_effects_for_erased_events().stores_no_personal_data())
    })
}

async fn deploy(db: &TestDb, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> TestService {
    TestService::new(billing(db, configure)).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn last_failure_of_an_effect_gives_the_event_up_and_later_events_continue(db: TestDb) {
    prepare(&db).await;
    let app = deploy(&db, |consumer| consumer.effects(send).on(store).on_give_up(mark)).await;
    for address in ["full", "ada"] {
        invite(&db, 1, address).await;
    }
    let transcript = app.advance(HOUR).await.unwrap();
    assert_eq!(outcomes(&db).await, ["1/1 given up after 3", "1/2 stored"]);
    assert_eq!(calls(&transcript).len(), 4, "{transcript}");
    assert!(transcript.to_string().contains("billing gave up #1 invitee.invited: "), "{transcript}");
    // These are the tables of the inbox that can hold a payload.
    assert_eq!([db.rows("outbox_consumer_parked").await, db.rows("outbox_consumer_repairs").await], [0, 0]);
    assert_eq!(db.rows("outbox_consumer_attempts").await, 3);

    let report = verify(&db).await;
    assert_report(&report, Verdict::Complete, &["1 given_up"]);
    assert_eq!([Action::RunUnhandled, Action::Dismiss].map(|action| report.affected(action)), [0, 0]);
    let listed = outbox_ok(&db, &["verify", "--consumer", "billing"]).await.stdout;
    assert!(listed.contains("/invitee/1") && listed.contains("1 given_up: "), "{listed}");
    let event_id = db.log().await[0].event_id.parse().unwrap();
    assert_eq!(wait_for_consumer(&db.conn, "billing", event_id, Duration::ZERO).await.unwrap(), Consumption::Skipped);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn writes_of_the_failed_handler_are_rolled_back_and_an_outage_gives_up_nothing(db: TestDb) {
    prepare(&db).await;
    let app = deploy(&db, |consumer| consumer.unordered().on(store).on_give_up(mark)).await;
    for address in ["full", "malformed", "offline"] {
        invite(&db, 1, address).await;
    }
    assert_problem(app.advance(DAY).await, "billing", ProblemKind::Failing, "server is down");
    assert_eq!(outcomes(&db).await, ["1/1 given up after 3", "1/2 given up after 1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn restarts_do_not_give_an_event_up_early(db: TestDb) {
    prepare(&db).await;
    let patient = |consumer: ConsumerBuilder| consumer.retries(RetryPolicy::default().delays([DAY]));
    for round in 0..3 {
        let app = deploy(&db, |consumer| patient(consumer).on(store).on_give_up(mark)).await;
        if round == 0 {
            invite(&db, 1, "full").await;
        }
        assert_problem(app.advance(HOUR).await, "billing", ProblemKind::Failing, "mailbox is full");
    }
    deploy(&db, |consumer| patient(consumer).on(store).on_give_up(mark)).await.advance(2 * DAY).await.unwrap();
    assert_eq!(outcomes(&db).await, ["1/1 given up after 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn own_failure_quarantines_the_event_until_it_is_retried(db: TestDb) {
    async fn fail(_: Invited, delivery: Delivery, tx: &Tx) -> Result<()> {
        note(tx, &delivery, "lost").await?;
        match delivery.aggregate_id() {
            "1" => Err(anyhow!("no column")),
            "2" => Err(unavailable("no column")),
            "3" => panic!("no column"),
            _ => pending().await,
        }
    }
    prepare(&db).await;
    let configure = |consumer: ConsumerBuilder| consumer.handler_timeout(Duration::from_secs(1)).effects(send);
    let app = deploy(&db, |consumer| configure(consumer).on_give_up(fail)).await;
    for (id, address) in [(1, "full"), (2, "malformed"), (3, "full"), (4, "malformed")] {
        invite(&db, id, address).await;
    }
    app.expect_problem("billing").advance(HOUR).await.unwrap();
    assert_eq!(outcomes(&db).await, [""; 0]);
    let errors = db.texts("SELECT last_error FROM outbox_consumer_parked WHERE reason = 'quarantined'").await;
    let names_both = |error: &String| error.contains("`on_give_up` failed: ") && error.contains("mailbox");
    assert!(errors.len() == 4 && errors.iter().all(names_both), "{errors:?}");
    assert_eq!(db.rows("outbox_consumer_processed").await, 0);
    drop(app);

    let app = deploy(&db, |consumer| consumer.effects(send).on_give_up(mark)).await;
    let audit = Audit::new("ada", "fixed");
    repair::retry_all(&db.conn, Target::Consumer("billing"), &RepairFilter::default(), audit).await.unwrap();
    app.advance(HOUR).await.unwrap();
    assert_report(&verify(&db).await, Verdict::Complete, &["4 given_up"]);
}

#[databases(postgres)]
async fn ignored_error_of_a_statement_quarantines_the_event(db: TestDb) {
    let careless = async |_: Invited, _: Delivery, tx: &Tx| {
        let _ = tx.execute_unprepared("SELECT * FROM missing").await;
        Ok(())
    };
    let app = deploy(&db, |consumer| consumer.effects(send).on_give_up(careless)).await;
    invite(&db, 1, "full").await;
    let transcript =
        assert_problem(app.advance(HOUR).await, "billing", ProblemKind::Quarantined, "`on_give_up` failed");
    assert_eq!(calls(&transcript).len(), 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_types_undecodable_payloads_and_erasures_are_quarantined(db: TestDb) {
    prepare(&db).await;
    let refuse = async |_: Bounced, _: Delivery, _: &Tx| Err(permanent("refused"));
    let app = deploy(&db, |consumer| consumer.on(store).on(refuse).on_give_up(mark)).await;
    transact(&db.conn, async |tx| anyhow::Ok(Invitee::append(tx, 1, Bounced {}).await?)).await.unwrap();
    assert_problem(app.settle().await, "billing", ProblemKind::Quarantined, "refused");
    drop(app);

    let refuse = async |_: Erased, _: Delivery, _: &Tx| Err(permanent("refused"));
    let mark_any = async |_: Envelope, delivery: Delivery, tx: &Tx| note(tx, &delivery, "given up").await;
    let app = deploy(&db, |consumer| consumer.on(store).on(refuse).on_give_up(mark_any)).await;
    invite(&db, 2, "ada").await;
    db.run("UPDATE outbox_events SET payload = '{}' WHERE aggregate_id = '2'").await;
    transact(&db.conn, async |tx| anyhow::Ok(Invitee::erase(tx, 3).await?)).await.unwrap();
    app.expect_problem("billing").settle().await.unwrap();
    assert_eq!(db.texts("SELECT reason FROM outbox_consumer_parked").await, ["quarantined"; 3]);
    assert_eq!(outcomes(&db).await, [""; 0]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_runs_inside_the_middleware_and_causes_its_events(db: TestDb) {
    async fn bounce(_: Invited, delivery: Delivery, tx: &Tx) -> Result<()> {
        Invitee::append(tx, delivery.aggregate_key()?, Bounced {}).await?;
        Ok(())
    }
    prepare(&db).await;
    let wrap = async |next: Next, delivery: Delivery, tx: &Tx| {
        note(tx, &delivery, "wrapped").await?;
        next.run(tx).await
    };
    let app = deploy(&db, |consumer| consumer.middleware(wrap).effects(send).on_give_up(bounce)).await;
    invite(&db, 1, "malformed").await;
    let events = app.settle().await.unwrap().events::<Envelope>();
    assert_eq!(events[1].context.headers[CAUSATION_HEADER], events[0].context.event_id.to_string());
    assert_eq!(outcomes(&db).await, ["1/1 wrapped"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn replicas_give_each_event_up_once(db: TestDb) {
    prepare(&db).await;
    let replica = || billing(&db, |consumer| consumer.effects(send).on(store).on_give_up(mark)).start();
    let replicas = [replica().await.unwrap(), replica().await.unwrap()];
    for id in 1..=6 {
        for address in [if id % 2 == 0 { "full" } else { "malformed" }, "ada"] {
            invite(&db, id, address).await;
        }
    }
    db.until("SELECT count(*) FROM outcomes WHERE line LIKE '%stored'", 6).await;
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    let of_invitee =
        |id| [format!("{id}/1 given up after {}", if id % 2 == 0 { 3 } else { 1 }), format!("{id}/2 stored")];
    assert_eq!(outcomes(&db).await, (1..=6).flat_map(of_invitee).collect::<Vec<_>>());
}

/// A handler of every type keeps the rows of skipped events.
#[databases(sqlite, extended(postgres, mariadb))]
async fn record_expires_with_the_inbox(db: TestDb) {
    prepare(&db).await;
    let refuse = async |_: Envelope, _: Delivery, _: &Tx| Err(permanent("refused"));
    let app = deploy(&db, |consumer| consumer.on(refuse).on_give_up(mark)).await;
    invite(&db, 1, "ada").await;
    app.settle().await.unwrap();
    assert_report(&verify(&db).await, Verdict::Complete, &["1 given_up"]);
    drop(app);
    age(&db, "outbox_consumer_processed", "processed_at", 48, "1 = 1").await;
    let expiring = |consumer: ConsumerBuilder| consumer.inbox_retention(DAY).cleanup_config(fast_cleanup());
    let _service = billing(&db, |consumer| expiring(consumer).on(refuse).on_give_up(mark)).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_processed", 0).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite)]
async fn unsafe_or_useless_handlers_prevent_the_start(db: TestDb) {
    let bounced = async |_: Bounced, _: Delivery, _: &Tx| Ok(());
    let any = async |_: Envelope, _: Delivery, _: &Tx| Ok(());
    let projection: ConsumerBuilder =
        Projection::builder(db.conn.clone(), "invitees").unmanaged_tables().on(store).into();
    let source = DatabaseTransport::new(db.conn.clone()).source();
    for (release, problem) in [
        (billing(&db, |consumer| consumer.on(store).on_give_up(mark).on_give_up(mark)), "two `on_give_up` handlers"),
        (billing(&db, |consumer| consumer.on(store).on_give_up(bounced)), "accepts none of the types"),
        (billing(&db, |consumer| consumer.saga(saga()).on_give_up(any)), "which a saga reads"),
        (service(&db).add_consumer(projection.on_give_up(mark), source), "cannot have `on_give_up`"),
    ] {
        let error = format!("{:?}", release.start().await.unwrap_err());
        assert!(error.contains(problem), "{error}");
    }
}
