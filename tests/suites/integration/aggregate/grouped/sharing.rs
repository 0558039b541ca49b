//! The writes that share transactions.

use futures_util::future::join_all;
use outbox_runtime::{aggregate::SaveError, prelude::*, with_headers};
use outbox_test_support::{
    TestDb,
    fixtures::{
        ledger::{self, Wallet},
        seat::{self, Seat, SeatTaken},
    },
};
use serde_json::{Value, json};

use super::bursts::{Bursts, CALLS, raise};
use crate::aggregate::fixtures::{
    board::{self, Board, Noted},
    gauge::{self, Gauge, USER, checked_levels, key},
};

#[databases(sqlite, postgres)]
async fn each_caller_has_its_own_generated_key_task_local_values_and_headers(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let pool = &bursts.pool;
    let burst = async |_: Vec<Gauge>| {
        let users: Vec<_> = (0..CALLS).map(|index| format!("user{index}")).collect();
        let insert = |user: String| async move {
            let call = async { Gauge::open(i64::generated(), &user, 0).save(pool).await.unwrap() };
            let saved = USER.scope(user.clone(), with_headers([("user", user.clone())], call)).await;
            assert_eq!((&saved.name, saved.author.as_ref()), (&user, Some(&user)));
            saved.id
        };
        let ids = join_all(users.iter().cloned().map(insert)).await;
        let have_inserts_shared = bursts.have_shared(CALLS).await;
        let modify = async |id: i64, user: &String| {
            let method = |gauge: &mut Gauge| {
                gauge.raise();
                anyhow::Ok(USER.with(Clone::clone))
            };
            let call = with_headers([("user", user.clone())], Gauge::modify(pool, id, method));
            let saved = USER.scope(format!("{user}!"), call).await.unwrap();
            assert_eq!((saved.id, saved.author.as_ref()), (id, Some(&saved.returned)));
            assert_eq!(saved.returned, format!("{user}!"));
        };
        join_all(ids.iter().zip(&users).map(|(&id, user)| modify(id, user))).await;

        let log = db.log().await;
        for (id, user) in ids.iter().zip(&users) {
            let first = log.iter().find(|event| event.aggregate_id == id.to_string()).unwrap();
            assert_eq!(first.payload["text"], json!(user));
            let sql = format!("SELECT CAST(headers AS text) FROM outbox_events WHERE aggregate_id = '{id}'");
            let headers = db.texts(&sql).await;
            let users = headers.iter().map(|text| serde_json::from_str::<Value>(text).unwrap()["user"].clone());
            assert_eq!(users.collect::<Value>(), json!([user, user]));
        }
        bursts.have_shared(CALLS).await && have_inserts_shared
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, postgres)]
async fn saves_and_modifications_of_stored_roots_share(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let burst = async |gauges: Vec<Gauge>| {
        join_all(gauges.into_iter().map(|gauge| raise(&bursts.pool, gauge))).await;
        assert_eq!(checked_levels(&db).await, [1; CALLS]);
        bursts.have_shared(CALLS).await
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, postgres)]
async fn roots_with_children_share(db: TestDb) {
    gauge::create_tables(&db).await;
    board::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let pool = &bursts.pool;
    let insert = |index: usize| async move {
        let mut board = Board::open(&format!("{index}:wx B:y"));
        board.add("z");
        board.save(pool).await.unwrap();
        assert_eq!(board.layout(), format!("{index}:wxz B:y"));
        board.id
    };
    let edit = |board: &mut Board| {
        board.lists[0].cards.reverse();
        board.lists.truncate(1);
        board.add("v");
    };
    let burst = async |_: Vec<Gauge>| {
        let ids = join_all((0..CALLS).map(insert)).await;
        let have_inserts_shared = bursts.have_shared(CALLS).await;
        let results = join_all(ids.iter().map(|&id| Board::modify(pool, id, edit))).await;
        let log = db.log().await;
        for (index, result) in results.into_iter().enumerate() {
            let board = result.unwrap().into_inner();
            assert_eq!((board.id, board.layout()), (ids[index], format!("{index}:zxwv")));
            assert_eq!(Board::read(&db.conn, board.id).await.unwrap().lists, board.lists);
            let own =
                log.iter().filter(|event| event.aggregate_type == "board" && event.payload["numbers"][0] == board.id);
            let cards = own.map(|event| event.payload["numbers"][2].clone()).collect::<Value>();
            assert_eq!(cards, json!([board.lists[0].cards[0].id, board.lists[0].cards[3].id]));
        }
        bursts.have_shared(CALLS).await && have_inserts_shared
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, postgres)]
async fn scheduled_and_cancelled_timers_share(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let pool = &bursts.pool;
    let schedule = |gauge: &mut Gauge| {
        gauge.raise();
        let name = gauge.name.clone();
        gauge.schedule_timer(&name, outbox_runtime::now(), Noted::default());
    };
    let cancel = |gauge: &mut Gauge| {
        gauge.raise();
        gauge.cancel_timer("g10").cancel_timer("g20");
    };
    let burst = async |_: Vec<Gauge>| {
        for result in join_all((0..CALLS).map(|index| Gauge::modify(pool, key(index), schedule))).await {
            result.unwrap();
        }
        let have_schedules_shared = bursts.have_shared(CALLS).await;
        let results = join_all((0..CALLS).map(|index| Gauge::modify(pool, key(index), cancel))).await;
        let mut remaining = Vec::new();
        for saved in results.into_iter().map(Result::unwrap) {
            if ["g10", "g20"].contains(&saved.name.as_str()) {
                assert_eq!(saved.cancelled_timers, [saved.name.as_str()]);
            } else {
                assert!(saved.cancelled_timers.is_empty(), "{saved:?}");
                remaining.push(saved.name.clone());
            }
        }
        assert_eq!(db.texts("SELECT name FROM outbox_timers ORDER BY aggregate_id").await, remaining);
        bursts.have_shared(CALLS).await && have_schedules_shared
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, postgres)]
async fn calls_on_one_row_each_see_their_predecessor(db: TestDb) {
    gauge::create_tables(&db).await;
    let bursts = Bursts::new(&db).await;
    let burst = async |_: Vec<Gauge>| {
        let results = join_all((0..CALLS).map(|_| Gauge::modify(&bursts.pool, key(0), Gauge::raise))).await;
        let mut seen = Vec::new();
        for saved in results.into_iter().map(Result::unwrap) {
            assert_eq!([saved.events[0].aggregate_sequence, saved.version.into()], [saved.level + 1; 2]);
            seen.push(saved.level);
        }
        seen.sort_unstable();
        assert_eq!(seen, (1..).take(CALLS).collect::<Vec<i64>>());
        assert!(db.log().await.iter().all(|event| event.payload["numbers"][1] == event.sequence - 1));
        // The relay publishes in the order of the queue.
        let queue = format!(
            "SELECT CAST(aggregate_sequence AS text) FROM outbox_pending p JOIN outbox_events e USING (event_id)
             WHERE e.aggregate_id = '{}' ORDER BY p.position",
            key(0)
        );
        assert_eq!(db.texts(&queue).await, (1..=CALLS + 1).map(|number| number.to_string()).collect::<Vec<_>>());
        bursts.have_shared(CALLS).await
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, extended(postgres))]
async fn constraint_sees_every_state_of_a_row_that_two_pools_change(db: TestDb) {
    gauge::create_tables(&db).await;
    let replicas = &[Bursts::new(&db).await, Bursts::new(&db).await];
    replicas[0].reset().await;
    let call = |index: usize| async move {
        // A later call would cover the deficit.
        let amount: i64 = if index.is_multiple_of(3) { 7 } else { -7 };
        match Gauge::modify(&replicas[index % 2].pool, key(0), move |gauge| gauge.add(amount)).await {
            Ok(_) => amount,
            Err(ModifyError::Save(SaveError::Db { .. })) if amount < 0 => 0,
            Err(error) => panic!("{error:?}"),
        }
    };
    let sum: i64 = join_all((0..CALLS).map(call)).await.into_iter().sum();
    assert_eq!(checked_levels(&db).await[0], sum);
    assert!(db.log().await.iter().all(|event| event.payload["numbers"][1].as_i64() >= Some(0)));
}

#[databases(sqlite, postgres)]
async fn shared_sequence_gives_each_caller_its_own_number(db: TestDb) {
    gauge::create_tables(&db).await;
    db.create_table(ledger::Entity).await;
    let bursts = Bursts::new(&db).await;
    let book = async |id: i64| Wallet::open(id).book(id).save(&bursts.pool).await.unwrap();
    let burst = async |_: Vec<Gauge>| {
        db.run("DELETE FROM wallets").await;
        let saved = join_all((0..CALLS).map(|index| book(key(index)))).await;
        let mut numbers: Vec<_> = saved.iter().map(|saved| saved.events[0].aggregate_sequence).collect();
        let log = db.log().await;
        let stored = log.iter().filter(|event| event.aggregate_type == "wallet").map(|event| event.sequence);
        assert_eq!(stored.collect::<Vec<_>>(), numbers);
        numbers.sort_unstable();
        assert_eq!(numbers, (1..).take(CALLS).collect::<Vec<i64>>());
        bursts.have_shared(CALLS).await
    };
    bursts.repeat(burst).await;
}

#[databases(sqlite, extended(postgres))]
async fn roots_with_composite_keys_share(db: TestDb) {
    gauge::create_tables(&db).await;
    db.create_table(seat::Entity).await;
    let bursts = Bursts::new(&db).await;
    let pool = &bursts.pool;
    let call = async |show: &str, number: i32| {
        let by = format!("{show} {number}");
        Seat::take(show, number, &by).save(pool).await.unwrap();
        let method = |seat: &mut Seat| {
            seat.taken_by.push('!');
            seat.emit(SeatTaken { by: "Ada".into() });
        };
        let saved = Seat::modify(pool, (show.to_owned(), number), method).await.unwrap();
        assert_eq!((&saved.taken_by, saved.events[0].aggregate_sequence), (&format!("{by}!"), 2));
        assert_eq!(Seat::read(&db.conn, (show.to_owned(), number)).await.unwrap().taken_by, saved.taken_by);
    };
    let burst = async |_: Vec<Gauge>| {
        db.run("DELETE FROM seats").await;
        let keys = ["a", "A", "it's", "c/d"].into_iter().flat_map(|show| (0..8).map(move |number| (show, number)));
        join_all(keys.map(|(show, number)| call(show, number))).await;
        // Neither the inserts nor the updates can all have gone alone.
        bursts.have_shared(CALLS + 1).await
    };
    bursts.repeat(burst).await;
}
