//! `save_all` and `modify_each` on many roots.

use futures_util::future::join;
use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{
    TestDb, assert_error,
    fixtures::{
        self,
        cart::{self, Cart},
        seat::{self, Seat, SeatTaken},
        tally::{self, Tally},
    },
    wait::within,
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _, SqlErr};

use super::{SIZES, with_statement_limit};
use crate::aggregate::{
    fixtures::{
        board::{self, Board, Noted},
        gauge::{self, AUDIT, Gauge, HOOK_CALLS, audited, checked_levels, key},
        trigger::create_trigger,
    },
    in_tx,
};

const ROOTS: usize = 1_500;
const FEW_STATEMENTS: usize = 100;

/// Stores `count` gauges, and returns them with an unsaved raise.
async fn raised(db: &TestDb, count: usize) -> Vec<Gauge> {
    let mut gauges = gauge::reset(db, count).await;
    gauges.iter_mut().for_each(Gauge::raise);
    gauges
}

/// Returns gauges that a save inserts or updates with the level 1.
async fn unsaved(db: &TestDb, count: usize, is_new: bool) -> Vec<Gauge> {
    if !is_new {
        return raised(db, count).await;
    }
    gauge::reset(db, 0).await;
    gauge::open_all(count, 1)
}

fn models(gauges: &[Gauge]) -> Vec<gauge::Model> {
    gauges.iter().map(|gauge| gauge::Model::clone(gauge)).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn new_roots_receive_their_own_generated_keys(db: TestDb) {
    gauge::create_tables(&db).await;
    let levels: Vec<i64> = (0..).take(ROOTS).collect();
    let mut gauges: Vec<_> =
        levels.iter().map(|&level| Gauge::open(i64::generated(), &format!("g{level}"), level)).collect();
    let events: Vec<_> = gauges.iter().map(|gauge| gauge.pending()[0].event_id()).collect();
    let saved =
        with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut gauges, pool).await.unwrap()).await;
    assert_eq!(saved.iter().map(|saved| saved.events[0].event_id).collect::<Vec<_>>(), events);
    assert!(saved.iter().all(|saved| saved.aggregate_id == saved.id.to_string()));
    assert_eq!(gauge::rows(&db).await, models(&gauges));
    assert_eq!((checked_levels(&db).await, HOOK_CALLS.get()), (levels, ROOTS));
}

#[databases(sqlite, postgres, mariadb)]
async fn roots_with_assigned_keys_and_timers_are_inserted_and_updated(db: TestDb) {
    gauge::create_tables(&db).await;
    let mut gauges = gauge::open_all(ROOTS, 0);
    gauges.reverse();
    for gauge in &mut gauges {
        gauge.schedule_timer("check", outbox_runtime::now(), Noted::default());
    }
    with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut gauges, pool).await.unwrap()).await;
    assert_eq!(db.rows("outbox_timers").await, db.rows("gauges").await);
    gauges.iter_mut().for_each(Gauge::raise);
    let saved =
        with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut gauges, pool).await.unwrap()).await;
    assert!(saved.iter().map(|saved| saved.id).eq((0..ROOTS).rev().map(key)));
    assert!(saved.iter().all(|saved| (saved.version, saved.events[0].aggregate_sequence) == (2, 2)));
    assert_eq!(checked_levels(&db).await, [1; ROOTS]);
}

#[databases(sqlite, postgres, mariadb)]
async fn new_roots_keep_their_own_children(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut carts: Vec<_> = (1_000..1_000 + ROOTS).map(|number| Cart::open(&number.to_string(), "Ada")).collect();
    for cart in &mut carts {
        let id = cart.id.0.clone();
        cart.add(&format!("{id}a"));
        cart.add(&format!("{id}b"));
    }
    with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut carts, pool).await.unwrap()).await;
    let stored = Cart::read_all(&db.conn, cart::Entity::find()).await.unwrap();
    assert!(stored.iter().map(|cart| &cart.lines).eq(carts.iter().map(|cart| &cart.lines)));
    for cart in &stored {
        let skus: Vec<_> = cart.lines.iter().map(|line| line.sku.strip_prefix(cart.id.0.as_str())).collect();
        assert_eq!(skus, [Some("a"), Some("b")]);
    }
    assert_eq!(db.stored("carts").await, [1_500, 3_000, 3_000, 1_500]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn generated_keys_reach_two_levels_of_children_and_their_events(db: TestDb) {
    board::create_tables(&db).await;
    let mut boards: Vec<_> = (0..200).map(|number| Board::open(&format!("{number}:x B:y"))).collect();
    boards.iter_mut().for_each(|board| board.add("z"));
    with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut boards, pool).await.unwrap()).await;
    let log = db.log().await;
    for (number, board) in boards.iter().enumerate() {
        assert_eq!((board.layout(), board.quota), (format!("{number}:xz B:y"), 5));
        let event = log.iter().find(|event| event.aggregate_id == board.id.to_string()).unwrap();
        let list = &board.lists[0];
        assert_eq!(event.payload["numbers"], serde_json::json!([board.id, list.id, list.cards[1].id, 1]));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn read_and_loaded_roots_without_a_version_take_few_statements(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tallies: Vec<_> = (1..=1_500).map(|id| Tally::open(id, id)).collect();
    save_all(&mut tallies, &db.conn).await.unwrap();
    with_statement_limit(&db, FEW_STATEMENTS, async |pool| {
        let mut tallies = Tally::read_all(pool, tally::Entity::find()).await.unwrap();
        tallies.iter_mut().for_each(|tally| tally.raise(1));
        save_all(&mut tallies, pool).await.unwrap();
    })
    .await;
    with_statement_limit(&db, FEW_STATEMENTS, async |pool| {
        let work = transact(pool, async |tx: &Tx| {
            let mut tallies = Tally::load_all(tx, tally::Entity::find()).await?;
            for tally in &mut tallies {
                tally.raise(1);
            }
            save_all(&mut tallies, tx).await?;
            anyhow::Ok(())
        });
        work.await.unwrap();
    })
    .await;
    assert_eq!(db.count("SELECT count(*) FROM tallies WHERE total = id + 2").await, 1_500);
    assert_eq!(db.stored("tallies").await, [1_500, 4_500, 4_500, 1_500]);
}

#[databases(sqlite, postgres, mariadb)]
async fn modify_each_takes_few_statements_per_page(db: TestDb) {
    gauge::create_tables(&db).await;
    gauge::reset(&db, ROOTS).await;
    let progress = with_statement_limit(&db, 15 * 20, async |pool| {
        Gauge::modify_each(pool, gauge::Entity::find(), Gauge::raise).await.unwrap()
    })
    .await;
    assert_eq!((progress.accepted, progress.rejected, HOOK_CALLS.get()), (1_500, 0, ROOTS));
    assert_eq!(checked_levels(&db).await, [1; ROOTS]);
}

#[databases(sqlite, postgres, mariadb)]
async fn modify_each_rejects_only_the_failing_rows(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        gauge::reset(&db, count).await;
        let method = |gauge: &mut Gauge| {
            let index = gauge.id - key(0);
            gauge.add(if index == 1 { -1 } else { 1 });
            match index {
                2 => gauge.directive = "after fail".into(),
                3 => gauge.name = "g0".into(),
                4 => anyhow::bail!("not allowed"),
                _ => {}
            }
            Ok(())
        };
        let progress = Gauge::modify_each(&db.conn, gauge::Entity::find(), method).await.unwrap();
        let mut rejected: Vec<_> =
            progress.rejections.iter().map(|rejection| (rejection.key, rejection.error.is::<SaveError>())).collect();
        rejected.sort_unstable();
        assert_eq!(rejected, [(key(1), true), (key(2), true), (key(3), true), (key(4), false)]);
        let expected: Vec<_> = (0..count).map(|index| i64::from(!(1..=4).contains(&index))).collect();
        assert_eq!(checked_levels(&db).await, expected);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn hook_with_sql_sees_exactly_the_earlier_rows(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let middle = count / 2;
        for (hook, hooked, expected) in [
            ("before", 0..count, 0..count),
            ("after", 0..count, 1..count + 1),
            ("before", middle..middle + 2, middle..middle + 2),
        ] {
            for is_new in [true, false] {
                let mut gauges = unsaved(&db, count, is_new).await;
                gauges[hooked.clone()].iter_mut().for_each(|gauge| gauge.directive = format!("{hook} {AUDIT}"));
                save_all(&mut gauges, &db.conn).await.unwrap();
                assert_eq!(audited(&db).await, expected.clone().collect::<Vec<_>>(), "{hook} {is_new}");
                // The first hook of a page that sends SQL is cancelled at that statement, and starts again.
                let calls = count + usize::from(count == SIZES[1] && hooked.start > 0);
                assert_eq!((checked_levels(&db).await, HOOK_CALLS.get()), (vec![1; count], calls));
            }
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn change_of_a_later_root_by_a_hook_is_never_lost(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let change = format!("UPDATE gauges SET author = 'hook' WHERE id = {}", key(count - 1));
        for (hook, index) in [("before", 0), ("after", 0), ("before", count / 2), ("after", count / 2)] {
            let mut gauges = raised(&db, count).await;
            gauges[index].directive = format!("{hook} {change}");
            let result = save_all(&mut gauges, &db.conn).await;
            assert_error!(result, Err(SaveError::Refused), "gauges.author");
            assert_eq!(checked_levels(&db).await, vec![0; count]);
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hook_error_stores_nothing_and_the_save_can_be_repeated(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        for (hook, is_new) in [("before", true), ("after", true), ("before", false), ("after", false)] {
            let mut gauges = unsaved(&db, count, is_new).await;
            let before = checked_levels(&db).await;
            gauges[count / 2].directive = format!("{hook} fail");
            let error = save_all(&mut gauges, &db.conn).await.unwrap_err();
            assert_eq!(error.to_string(), "failed to save aggregate `gauge`: hook error");
            assert_eq!(checked_levels(&db).await, before);
            gauges[count / 2].directive.clear();
            save_all(&mut gauges, &db.conn).await.unwrap();
            assert_eq!(checked_levels(&db).await, vec![1; count]);
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn trigger_sees_each_update_alone(db: TestDb) {
    gauge::create_tables(&db).await;
    create_trigger(&db, "UPDATE ON gauges", AUDIT).await;
    for count in SIZES {
        save_all(&mut raised(&db, count).await, &db.conn).await.unwrap();
        assert_eq!(audited(&db).await, (1..=count).collect::<Vec<_>>());
    }
}

/// A trigger of MySQL cannot update its own table.
#[databases(sqlite, extended(postgres))]
async fn new_roots_have_the_values_of_their_trigger(db: TestDb) {
    gauge::create_tables(&db).await;
    create_trigger(&db, "INSERT ON gauges", "UPDATE gauges SET author = name WHERE id = NEW.id").await;
    for count in SIZES {
        let gauges = gauge::reset(&db, count).await;
        assert!(gauges.iter().all(|gauge| gauge.author.as_ref() == Some(&gauge.name)), "{gauges:?}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn unique_value_is_free_only_for_later_rows(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let mut gauges = raised(&db, count).await;
        gauges.iter_mut().zip(1..).for_each(|(gauge, next)| gauge.name = format!("g{next}"));
        let error = save_all(&mut gauges, &db.conn).await.unwrap_err();
        let SaveError::Db { source, .. } = &error else { panic!("{error:?}") };
        assert!(matches!(source.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{source:?}");
        assert_eq!(checked_levels(&db).await, vec![0; count]);

        gauges.push(Gauge::open(key(count), "", 1));
        gauges.iter_mut().zip(-1..).for_each(|(gauge, previous)| gauge.name = format!("g{previous}"));
        let names: Vec<_> = gauges.iter().map(|gauge| gauge.name.clone()).collect();
        HOOK_CALLS.set(0);
        save_all(&mut gauges, &db.conn).await.unwrap();
        assert_eq!(db.texts("SELECT name FROM gauges ORDER BY id").await, names);
        assert_eq!((checked_levels(&db).await, HOOK_CALLS.get()), (vec![1; count + 1], count + 1));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn version_conflict_in_the_middle_stores_nothing_even_if_it_is_ignored(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let mut gauges = raised(&db, count).await;
        Gauge::modify(&db.conn, key(count / 2), |gauge| gauge.add(0)).await.unwrap();
        let result = save_all(&mut gauges, &db.conn).await;
        assert!(matches!(result, Err(SaveError::Conflict { .. })), "{result:?}");
        assert!(gauges.iter().all(|gauge| gauge.pending().len() == 1));
        let ignored = in_tx(&db, async move |tx: &Tx| {
            let mut gauges = gauges;
            let is_saved = save_all(&mut gauges, tx).await.is_ok();
            gauges.into_iter().for_each(Gauge::discard);
            Ok(is_saved)
        });
        assert!(!matches!(ignored.await, Ok(true)));
        assert_eq!(checked_levels(&db).await, vec![0; count]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_or_changed_row_without_a_version_stores_nothing(db: TestDb) {
    db.create_table(tally::Entity).await;
    for count in SIZES {
        let mut tallies: Vec<_> = (count..2 * count).map(|index| Tally::open(key(index), 0)).collect();
        save_all(&mut tallies, &db.conn).await.unwrap();
        tallies.iter_mut().for_each(|tally| tally.raise(1));
        let (middle, events) = (tallies[count / 2].id, db.rows("outbox_events").await);
        db.run(&format!("UPDATE tallies SET paid = true WHERE id = {middle}")).await;
        let result = save_all(&mut tallies, &db.conn).await;
        assert!(matches!(result, Err(SaveError::Conflict { .. })), "{result:?}");
        db.run(&format!("DELETE FROM tallies WHERE id = {middle}")).await;
        let result = save_all(&mut tallies, &db.conn).await;
        assert!(matches!(result, Err(SaveError::NotFound { .. })), "{result:?}");
        assert_eq!(db.count("SELECT count(*) FROM tallies WHERE total > 0").await, 0);
        assert_eq!(db.rows("outbox_events").await, events);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn each_row_writes_only_its_own_changed_columns(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let mut gauges = gauge::reset(&db, count).await;
        // The version does not reveal this change, so only a write of the column could undo it.
        db.run("UPDATE gauges SET author = 'sql'").await;
        let mut expected = gauge::rows(&db).await;
        for (index, (gauge, row)) in gauges.iter_mut().zip(&mut expected).enumerate().skip(1) {
            gauge.add(i64::from(!index.is_multiple_of(5)));
            if index.is_multiple_of(2) {
                gauge.name.push('!');
            }
            if index.is_multiple_of(3) {
                gauge.author = Some(index.to_string());
            }
            let author = gauge.author.clone().or_else(|| row.author.clone());
            *row = gauge::Model { author, version: 2, ..gauge::Model::clone(gauge) };
        }
        save_all(&mut gauges, &db.conn).await.unwrap();
        assert_eq!(gauge::rows(&db).await, expected);
        checked_levels(&db).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn composite_text_keys_select_exactly_their_rows(db: TestDb) {
    db.create_table(seat::Entity).await;
    let shows = ["a", "A", "á", "it's", "c/d", "\\?", "01", "1"];
    let mut seats: Vec<_> =
        shows.into_iter().flat_map(|show| (0..24).map(move |number| Seat::take(show, number, ""))).collect();
    with_statement_limit(&db, 40, async |pool| save_all(&mut seats, pool).await.unwrap()).await;
    // Both parts of every other key also occur in these.
    let mut changed: Vec<_> = seats.into_iter().step_by(5).collect();
    for seat in &mut changed {
        seat.taken_by = format!("{} {}", seat.show, seat.number);
        seat.emit(SeatTaken { by: "Ada".into() });
    }
    with_statement_limit(&db, 30, async |pool| save_all(&mut changed, pool).await.unwrap()).await;
    for row in seat::Entity::find().all(&db.conn).await.unwrap() {
        let is_changed = changed.iter().any(|seat| seat.show == row.show && seat.number == row.number);
        assert_eq!(row.taken_by, if is_changed { format!("{} {}", row.show, row.number) } else { String::new() });
    }
    assert_eq!(db.stored("seats").await, [192, 231, 231, 192]);
}

/// Together, the values exceed MariaDB's `max_allowed_packet`.
#[databases(extended(sqlite, postgres, mariadb))]
async fn large_values_of_roots_are_divided_among_statements(db: TestDb) {
    gauge::create_tables(&db).await;
    for is_new in [true, false] {
        let mut gauges = unsaved(&db, 300, is_new).await;
        gauges.iter_mut().for_each(|gauge| gauge.author = Some("é".repeat(30_000)));
        with_statement_limit(&db, FEW_STATEMENTS, async |pool| save_all(&mut gauges, pool).await.unwrap()).await;
        assert!(gauge::rows(&db).await.iter().all(|row| row.author == Some("é".repeat(30_000))));
        assert_eq!(checked_levels(&db).await, [1; 300]);
    }
}

#[databases(postgres, mariadb)]
async fn concurrent_calls_in_opposite_order_conflict_instead_of_deadlocking(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in [40, 600] {
        let mut ascending = gauge::reset(&db, count).await;
        let mut descending: Vec<_> = ascending.iter().rev().cloned().collect();
        ascending.iter_mut().for_each(|gauge| gauge.add(1));
        descending.iter_mut().for_each(|gauge| gauge.add(2));
        let results = within(join(save_all(&mut ascending, &db.conn), save_all(&mut descending, &db.conn))).await;
        let level = match (results.0.err(), results.1.err()) {
            (None, Some(SaveError::Conflict { .. })) => 1,
            (Some(SaveError::Conflict { .. }), None) => 2,
            errors => panic!("{errors:?}"),
        };
        assert_eq!(checked_levels(&db).await, vec![level; count]);
    }
}

/// MySQL locks every row that it scans, and prefers to scan a small table.
#[databases(postgres, mariadb)]
async fn lock_on_another_root_delays_no_write(db: TestDb) {
    gauge::create_tables(&db).await;
    for count in SIZES {
        let mut gauges = raised(&db, count).await;
        gauges.remove(count / 2).discard();
        let other = db.begin().await;
        let lock = format!("SELECT name FROM gauges WHERE id = {} FOR UPDATE", key(count / 2));
        other.execute_unprepared(&lock).await.unwrap();
        within(save_all(&mut gauges, &db.conn)).await.unwrap();
        other.rollback().await.unwrap();
        let expected: Vec<_> = (0..count).map(|index| i64::from(index != count / 2)).collect();
        assert_eq!(checked_levels(&db).await, expected);
    }
}
