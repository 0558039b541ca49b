//! Decoded payloads equal the emitted ones on every database.

use std::collections::BTreeMap;

use chrono::{DateTime, FixedOffset, Utc};
use outbox_runtime::{
    DomainEvent, EventSet as _,
    event::{EventOf, MAX_PAYLOAD_DEPTH},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        payload::{Empty, Everything, Parcel, ParcelEvent},
    },
    publisher::Recorder,
};
use serde_json::{Value, json};
use uuid::Uuid;

/// Saves the event and reads it back from its row.
async fn round_trip<E: DomainEvent + EventOf<Parcel>>(db: &TestDb, event: E) -> ParcelEvent {
    let mut parcel = Parcel::of(event);
    let saved = parcel.save(&db.conn).await.unwrap();
    let log = db.log().await;
    let row = log.iter().find(|row| row.aggregate_id == saved.aggregate_id).unwrap();
    assert_eq!((row.event_type.as_str(), row.version), (E::TYPE, i32::from(E::VERSION)));
    row.decode().remove(0)
}

async fn assert_round_trips(db: &TestDb, event: Everything) {
    match round_trip(db, event.clone()).await {
        ParcelEvent::Everything(read) => assert_eq!(*Box::new(read), event),
        other => panic!("{other:?}"),
    }
}

pub fn samples() -> Vec<Everything> {
    let text = |text: &str| Everything { text: text.into(), ..Default::default() };
    let mut samples = vec![
        Everything::default(),
        text(&"ü€🦀".repeat(120_000)),
        text("👩‍👩‍👧‍👦 e\u{301} \u{1F1EE}\u{1F1F3} \u{202E}abc \u{FEFF}\u{FFFF}\u{10FFFF} \u{1}\u{7F}\t\r\n\"\\/'"),
        Everything { letter: Some('\u{10FFFF}'), id: Uuid::max(), ..Default::default() },
        Everything {
            nested: Some(Some(Box::new(Everything {
                nested: Some(Some(Box::default())),
                list: vec![vec![], vec![String::new(), "x".into()]],
                ..Default::default()
            }))),
            ..Default::default()
        },
        Everything {
            map: BTreeMap::from([(String::new(), None), ("a.b[0]".into(), Some(-1)), ("🦀".into(), Some(i32::MIN))]),
            numbered: BTreeMap::from([(0, String::new()), (u32::MAX, "most".into())]),
            ..Default::default()
        },
        Everything { decimal: "79228162514264337593543950335.0000000000000000001".into(), ..Default::default() },
        Everything {
            utc: Some("2026-12-01T05:00:00.123456789Z".parse::<DateTime<Utc>>().unwrap()),
            // The offset is part of the payload.
            local: Some("2023-01-01T00:00:00.000000001+07:00".parse::<DateTime<FixedOffset>>().unwrap()),
            ..Default::default()
        },
        Everything {
            json: Some(json!({ "b": [1, null, { "": "" }], "a": 1.5, "n": 9_007_199_254_740_993_u64 })),
            ..Default::default()
        },
    ];
    let integers = [i64::MIN, i64::MIN + 1, -1, (1 << 53) + 1, -(1 << 53) - 1, i64::MAX - 1, i64::MAX];
    samples.extend(integers.map(|signed| Everything { signed, ..Default::default() }));
    let integers = [u64::MAX, u64::MAX - 1, (1 << 53) + 1, (1 << 63) + 1];
    samples.extend(integers.map(|unsigned| Everything { unsigned, ..Default::default() }));
    samples
}

#[databases(sqlite, postgres, mariadb)]
async fn payloads_round_trip_through_database(db: TestDb) {
    fixtures::create_tables(&db).await;
    for sample in samples() {
        assert_round_trips(&db, sample).await;
    }
    assert!(matches!(round_trip(&db, Empty {}).await, ParcelEvent::Empty(Empty {})));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn timestamp_offset_is_preserved(db: TestDb) {
    fixtures::create_tables(&db).await;
    let local = Some("2023-01-01T00:00:00+07:00".parse().unwrap());
    round_trip(&db, Everything { local, ..Default::default() }).await;
    assert_eq!(db.log().await[0].payload["local"], "2023-01-01T00:00:00+07:00");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn payloads_round_trip_through_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let samples = samples();
    let mut parcel = Parcel::with_id("p");
    for sample in &samples {
        parcel.emit(sample.clone());
    }
    let instants: Vec<_> = parcel.pending().iter().map(outbox_runtime::aggregate::PendingEvent::occurred_at).collect();
    parcel.save(&db.conn).await.unwrap();
    let recorder = Recorder::new();
    let relay = Relay::builder(db.conn.clone(), recorder.clone()).start().await.unwrap();
    recorder.wait_for(samples.len()).await;
    relay.stop().await.unwrap();
    for ((envelope, sample), instant) in recorder.log().into_iter().zip(samples).zip(instants) {
        assert_eq!(envelope.context.occurred_at, instant, "the timestamp set by `emit` must be preserved");
        // Also round-trip the envelope through JSON, as publishers send it.
        let sent = serde_json::to_string(&envelope).unwrap();
        let received: Envelope = serde_json::from_str(&sent).unwrap();
        match ParcelEvent::decode(&received).unwrap().remove(0) {
            ParcelEvent::Everything(read) => assert_eq!(read, sample),
            other => panic!("{other:?}"),
        }
    }
}

/// Builds `depth` levels of alternately nested arrays and objects.
pub fn nest(depth: usize) -> Value {
    (0..depth).fold(json!(1), |inner, nth| if nth % 2 == 0 { json!([inner]) } else { json!({ "in": inner }) })
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn payload_at_depth_limit_round_trips(db: TestDb) {
    fixtures::create_tables(&db).await;
    // The payload itself is the first level.
    let deepest = Everything { json: Some(nest(MAX_PAYLOAD_DEPTH - 1)), ..Default::default() };
    assert_round_trips(&db, deepest.clone()).await;
    let recorder = Recorder::new();
    let relay = Relay::builder(db.conn.clone(), recorder.clone()).start().await.unwrap();
    recorder.wait_for(1).await;
    relay.stop().await.unwrap();
    let sent = serde_json::to_string(&recorder.log()[0]).unwrap();
    let received: Envelope = serde_json::from_str(&sent).unwrap();
    assert_eq!(received, recorder.log()[0]);
    assert!(matches!(
        &ParcelEvent::decode(&received).unwrap()[..],
        [ParcelEvent::Everything(read)] if *read == deepest
    ));
}
