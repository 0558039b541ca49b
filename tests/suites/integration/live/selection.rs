//! The events that a stream selects, and those that it replaces with `Resync`.

use std::time::{Duration, Instant};

use outbox_runtime::{aggregate::with_tenant, live::LiveStream, prelude::*};
use outbox_test_support::{
    Failed, TestDb,
    database_transport::{append, envelope},
    fixtures::{
        patient::{self, Admitted, Guest, Patient, admitted},
        tally::{Closed, Opened, Paid, Raised, Tally, TallyEvent},
    },
    wait::within,
};
use serde_json::json;

use super::replica::{Replica, next, opened, raise, save, take};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "live_seat.taken", version = 1)]
pub struct SeatTaken {}

#[aggregate(name = "live_seat", key = i64, events(SeatTaken), tenant)]
pub struct Seat;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "live_price.set", version = 1)]
pub struct PriceSet {}

#[aggregate(name = "live_price", key = i64, events(PriceSet), tenant = false)]
pub struct Price;

#[aggregate(name = "live_fee", key = i64, sequence = "live_rates", events(PriceSet), tenant = false)]
pub struct Fee;

#[aggregate(name = "live_tax", key = i64, sequence = "live_rates", events(PriceSet), tenant = false)]
pub struct Tax;

async fn next_event<E>(stream: &mut LiveStream<E>) -> (E, Delivery) {
    let Some(Watched::Event(event, delivery)) = within(stream.next()).await else { panic!("expected an event") };
    (event, delivery)
}

#[databases(sqlite, postgres, mariadb)]
async fn stream_has_only_its_set_or_aggregate(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut paid = replica.watch::<Paid>().await;
    let mut tally = opened(Tally::watch(&replica.live, 7)).await;
    let mut tax = opened(Tax::watch(&replica.live, 7)).await;
    raise(&db.conn, 6).await;
    save::<Price, _>(&db, 7, PriceSet {}).await;
    save::<Fee, _>(&db, 7, PriceSet {}).await;
    save::<Tax, _>(&db, 7, PriceSet {}).await;
    raise(&db.conn, 7).await;
    save::<Tally, _>(&db, 7, Paid { total: 3 }).await;

    assert_eq!(next_event(&mut paid).await.0, Paid { total: 3 });
    assert_eq!(next_event(&mut tally).await.0.event_type, Raised::TYPE);
    assert_eq!(next(&mut tally).await, "7/2");
    assert_eq!(next_event(&mut tax).await.1.aggregate_type(), "live_tax");
}

#[derive(Debug, PartialEq, EventSet)]
#[event(split(Closed, with = split_closed))]
enum Part {
    Opened(Opened),
    Paid(Paid),
}

#[allow(clippy::unnecessary_wraps, reason = "required signature of a split function")]
fn split_closed(Closed { total }: Closed, _: &EventContext) -> Result<Vec<Part>, BoxError> {
    assert!(total >= 0, "a deliberate panic");
    Ok(if total == 0 { Vec::new() } else { vec![Part::Opened(Opened { total }), Part::Paid(Paid { total })] })
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn split_event_yields_each_part_and_a_panic_resyncs(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut stream = replica.watch::<Part>().await;
    for total in [0, 2, -1] {
        save::<Tally, _>(&db, 1, Closed { total }).await;
    }
    assert_eq!(next_event(&mut stream).await.0, Part::Opened(Opened { total: 2 }));
    assert_eq!(next_event(&mut stream).await.0, Part::Paid(Paid { total: 2 }));
    assert_eq!(next(&mut stream).await, "resync");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn tenants_with_the_same_id_are_separate(db: TestDb) {
    let replica = Replica::start(&db).await;
    let live = &replica.live;
    let watch = async { (live.watch::<SeatTaken>(), Seat::watch(live, 1), Price::watch(live, 1)) };
    let (mut seats, mut seat, mut price) = with_tenant("acme", watch).await;
    let (mut all, mut without_tenant) = (live.watch_all_tenants::<SeatTaken>(), live.watch::<Envelope>());
    for (tenant, id) in [("globex", 1), ("globex", 1), ("acme", 1), ("acme", 2)] {
        with_tenant(tenant, save::<Seat, _>(&db, id, SeatTaken {})).await;
    }
    with_tenant("globex", save::<Price, _>(&db, 1, PriceSet {})).await;
    with_tenant("acme", save::<Seat, _>(&db, 1, SeatTaken {})).await;

    assert_eq!(take(&mut all, 6).await, ["resync", "1/1", "1/2", "1/1", "2/1", "1/2"]);
    assert_eq!(take(&mut seats, 4).await, ["resync", "1/1", "2/1", "1/2"]);
    assert_eq!(next(&mut seat).await, "resync");
    assert_eq!(next_event(&mut seat).await.1.ordering_key().id, "acme/1");
    assert_eq!(take(&mut price, 2).await, ["resync", "1/1"]);
    assert_eq!(next(&mut without_tenant).await, "resync");
    assert_eq!(next_event(&mut without_tenant).await.0.event_type, PriceSet::TYPE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stream_that_could_never_see_its_events_is_interrupted(db: TestDb) {
    let replica = Replica::start(&db).await;
    let live = &replica.live;
    let expected = ["resync", "interrupted"];
    assert_eq!(take(&mut live.watch::<SeatTaken>(), 2).await, expected);
    assert_eq!(take(&mut Seat::watch(live, 1), 2).await, expected);
    let watch = async { (live.watch::<PriceSet>(), Tally::watch(live, 1), Guest::watch(live, "x".repeat(300))) };
    let (mut prices, mut tally, mut guest) = with_tenant("acme", watch).await;
    assert_eq!(take(&mut prices, 2).await, expected);
    assert_eq!(take(&mut tally, 2).await, expected);
    assert_eq!(take(&mut guest, 2).await, expected);
    live.close();
    assert_eq!(next(&mut guest).await, "end");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unknown_versions_resync_at_most_once_a_second(db: TestDb) {
    let replica = Replica::start(&db).await;
    let started = Instant::now();
    let mut stream = replica.watch::<TallyEvent>().await;
    let mut undecoded = opened(Tally::watch(&replica.live, 1)).await;
    for sequence in 1..=2 {
        let mut newer = envelope("1", sequence);
        newer.schema_version = 2;
        append(&db.conn, &newer).await.unwrap();
        assert_eq!(next(&mut stream).await, "resync");
        assert_eq!(next(&mut undecoded).await, format!("1/{sequence}"));
    }
    assert!(started.elapsed() >= Duration::from_secs(2));
    raise(&db.conn, 2).await;
    assert_eq!(next(&mut stream).await, "2/1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unknown_version_costs_no_other_event(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut raised = replica.watch::<Raised>().await;
    let mut paid = replica.watch::<Paid>().await;
    let mut undecoded = replica.watch::<Envelope>().await;
    let mut newer = envelope("1", 1);
    newer.schema_version = 2;
    append(&db.conn, &newer).await.unwrap();
    assert_eq!(next(&mut undecoded).await, "1/1");
    raise(&db.conn, 2).await;
    raise(&db.conn, 2).await;
    save::<Tally, _>(&db, 2, Paid { total: 3 }).await;
    assert_eq!(take(&mut undecoded, 3).await, ["2/1", "2/2", "2/3"]);

    assert_eq!(next(&mut paid).await, "2/3");
    let mut items = take(&mut raised, 3).await;
    // The place of the `Resync` depends on the time since the first one.
    items.sort_by_key(|item| item == "resync");
    assert_eq!(items, ["2/1", "2/2", "resync"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_drops_the_queued_events_of_its_aggregate(db: TestDb) {
    let replica = Replica::start(&db).await;
    let live = &replica.live;
    let (mut unread, mut admissions) = (live.watch::<Admitted>(), replica.watch::<Admitted>().await);
    let mut erased = opened(Patient::watch(live, 1)).await;
    let mut other = opened(Patient::watch(live, 2)).await;
    let mut reader = replica.watch::<Admitted>().await;
    patient::admit(&db, 1, &[3]).await;
    assert!(next_event(&mut reader).await.0.email.contains(patient::SECRET));

    patient::erase(&db.conn, 1).await.unwrap();
    assert_eq!(next(&mut reader).await, "resync");
    for stream in [&mut unread, &mut admissions] {
        assert_eq!(next(stream).await, "resync");
    }
    assert_eq!(next(&mut erased).await, "resync");
    patient::admit(&db, 2, &[3]).await;
    for stream in [&mut unread, &mut admissions] {
        assert_eq!(next(stream).await, "2/1");
    }
    assert_eq!(next(&mut other).await, "2/1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_reaches_only_its_tenant(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut acme = with_tenant("acme", replica.watch::<Admitted>()).await;
    let mut globex = with_tenant("globex", replica.watch::<Admitted>()).await;
    let erase = async |tx: &Tx| Ok::<_, Failed>(Guest::erase(tx, "ada".into()).await?);
    with_tenant("acme", transact(&db.conn, erase)).await.unwrap();
    let admit = async |tx: &Tx| Ok::<_, Failed>(Guest::append(tx, "ada".into(), admitted(1)).await?);
    with_tenant("globex", transact(&db.conn, admit)).await.unwrap();
    assert_eq!([next(&mut acme).await, next(&mut globex).await], ["resync", "ada/1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stream_of_an_aggregate_has_change_events_without_values(db: TestDb) {
    let replica = Replica::start(&db).await;
    let mut stream = opened(Tally::watch(&replica.live, 1)).await;
    let mut changed = envelope("1", 1);
    (changed.event_type, changed.payload) = ("outbox.changed".into(), json!({ "new": patient::SECRET }));
    append(&db.conn, &changed).await.unwrap();
    let (event, delivery) = next_event(&mut stream).await;
    assert_eq!((event.event_type.as_str(), &event.payload), ("outbox.changed", &json!({})));
    assert_eq!(delivery.envelope(), &event);
}
