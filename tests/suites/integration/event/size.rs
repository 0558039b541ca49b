//! Large payloads, large saves and large values in errors.

use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        payload::{Empty, Everything, Parcel},
    },
};

fn text(bytes: usize) -> Everything {
    Everything { text: "x".repeat(bytes), ..Everything::default() }
}

/// MariaDB closes the connection if a statement exceeds 16 MiB.
#[databases(extended(sqlite, postgres, mariadb))]
async fn save_of_twenty_megabytes_keeps_every_event_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut parcels: Vec<_> = (0..20).map(|id| Parcel::with_id(format!("{id:02}"))).collect();
    let mut emitted = Vec::new();
    for parcel in &mut parcels {
        for sequence in 1..=100_i64 {
            parcel.emit(text(10_000));
            emitted.push((parcel.pending().last().unwrap().event_id().to_string(), sequence));
        }
    }
    save_all(&mut parcels, &db.conn).await.unwrap();
    assert_eq!(db.stored("parcels").await, [20, 2_000, 2_000, 20]);
    let queued = "SELECT CAST(e.event_id AS text) || ' ' || CAST(e.aggregate_sequence AS text)
        FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id ORDER BY e.aggregate_id, p.position";
    let emitted: Vec<_> = emitted.into_iter().map(|(id, sequence)| format!("{id} {sequence}")).collect();
    assert_eq!(db.texts(queued).await, emitted);
}

#[databases(extended(sqlite, mariadb))]
async fn sequence_whose_keys_fill_several_statements_has_no_gap(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut parcels = ["b", "a"].map(|letter| Parcel::with_id(letter.repeat(255)));
    for parcel in &mut parcels {
        for _ in 0..2_500 {
            parcel.emit(Empty {});
        }
    }
    save_all(&mut parcels, &db.conn).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE aggregate_sequence BETWEEN 1 AND 2500").await, 5_000);
    assert_eq!(db.count("SELECT count(*) FROM outbox_sequences WHERE last_sequence = 2500").await, 2);
}
