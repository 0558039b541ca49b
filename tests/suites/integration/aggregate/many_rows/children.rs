//! Updates and deletes of many children.

use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{TestDb, wait::within};
use sea_orm::ConnectionTrait as _;

use super::{SIZES, with_statement_limit};
use crate::aggregate::fixtures::{
    board::{self, Board, Labelled, Noted, card::HOOK_CALLS, label, new_list},
    gauge,
    quote::{self, Quote},
    trigger::create_trigger,
};

const UNIQUE_POSITION: &str = "UNIQUE (board_id, ordinal),";

/// Stores a board whose lists have consecutive positions from `first`.
async fn store_lists(db: &TestDb, count: usize, first: i32) -> Board {
    let mut board = Board::open("");
    for offset in 0..i32::try_from(count).unwrap() {
        let mut list = new_list(&offset.to_string());
        list.ordinal = first + offset;
        board.lists.push(list);
    }
    board.save(&db.conn).await.unwrap();
    board
}

/// Stores a board with `count` cards in its first list, and an empty second list.
async fn store_cards(db: &TestDb, count: usize) -> Board {
    let mut board = Board::open(&format!("A:{} B:", "x".repeat(count)));
    board.save(&db.conn).await.unwrap();
    board
}

fn retitle(board: &mut Board, title: &str) {
    board.lists[0].cards.iter_mut().for_each(|card| card.title = title.into());
}

async fn assert_edits_take_few_statements(db: &TestDb, count: usize) {
    let mut board = store_lists(db, count, 0).await;
    let edits: [fn(&mut Board); 3] =
        [|board| board.lists.rotate_right(1), |board| board.lists.reverse(), |board| board.lists.clear()];
    for edit in edits {
        edit(&mut board);
        let expected: Vec<_> = board.lists.iter().map(|list| list.id).zip(0..).collect();
        with_statement_limit(db, count / 30, async |pool| board.save(pool).await.unwrap()).await;
        assert_eq!(board.lists.iter().map(|list| (list.id, list.ordinal)).collect::<Vec<_>>(), expected);
        assert_eq!(Board::read(&db.conn, board.id).await.unwrap().lists, board.lists);
    }
    assert_eq!((board.revision, db.rows("board_lists").await), (4, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn moving_reversing_and_removing_take_few_statements_under_a_unique_index(db: TestDb) {
    board::create_tables(&db).await;
    assert_edits_take_few_statements(&db, 3_000).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn moving_reversing_and_removing_take_few_statements_without_a_unique_index(db: TestDb) {
    board::create_tables_with(&db, "integer NOT NULL", "").await;
    assert_edits_take_few_statements(&db, 3_000).await;
}

/// Reorders lists that leave only `highest` as a spare position.
async fn assert_one_spare_position_suffices(db: &TestDb, position: &str, highest: i32) {
    board::create_tables_with(db, position, UNIQUE_POSITION).await;
    for count in SIZES {
        let positions = highest - i32::try_from(count).unwrap()..highest;
        let mut board = store_lists(db, count, positions.start).await;
        board.lists.reverse();
        board.lists.rotate_right(1);
        let layout = board.layout();
        board.assert_saves_as(db, &layout).await;
        assert!(board.lists.iter().map(|list| list.ordinal).eq(positions));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn check_may_leave_one_spare_position(db: TestDb) {
    assert_one_spare_position_suffices(&db, "integer NOT NULL CHECK (ordinal BETWEEN 0 AND 100)", 100).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn type_of_the_field_may_leave_one_spare_position(db: TestDb) {
    assert_one_spare_position_suffices(&db, "integer NOT NULL", i32::MAX).await;
}

/// Only MySQL reads a narrower column into the field.
#[databases(extended(mariadb))]
async fn type_of_the_column_may_leave_one_spare_position(db: TestDb) {
    assert_one_spare_position_suffices(&db, "smallint NOT NULL", i16::MAX.into()).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hooks_run_once_for_each_moved_child(db: TestDb) {
    board::create_tables(&db).await;
    for count in SIZES {
        let mut board = store_cards(&db, count).await;
        board.lists[0].cards.reverse();
        HOOK_CALLS.set((0, 0));
        board.save(&db.conn).await.unwrap();
        assert_eq!(HOOK_CALLS.get(), (count, count));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hooks_with_sql_run_once_for_each_updated_and_deleted_child(db: TestDb) {
    quote::create_tables(&db).await;
    for count in SIZES {
        let skus: Vec<_> = (0..count).map(|index| index.to_string()).collect();
        let mut quote = Quote::open(&skus.iter().map(String::as_str).collect::<Vec<_>>());
        quote.save(&db.conn).await.unwrap();
        db.run("DELETE FROM hook_calls").await;
        quote.items.iter_mut().for_each(|item| item.sku.push('!'));
        quote.save(&db.conn).await.unwrap();
        assert_eq!(db.texts("SELECT sku FROM quote_items WHERE sku LIKE '%!'").await.len(), count);
        quote.items.clear();
        quote.save(&db.conn).await.unwrap();
        for hook in ["before_save", "after_save", "before_delete"] {
            assert_eq!(db.texts(&format!("SELECT hook FROM hook_calls WHERE hook = 'item {hook}'")).await.len(), count);
        }
        assert_eq!(db.rows("quote_items").await, 0);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hook_error_of_a_child_stores_nothing_and_the_save_can_be_repeated(db: TestDb) {
    board::create_tables(&db).await;
    for count in SIZES {
        let mut board = store_cards(&db, count).await;
        let (before, events) = (board.lists.clone(), db.rows("outbox_events").await);
        retitle(&mut board, "y");
        board.lists[0].cards[count / 2].title = "!".into();
        let result = board.emit(Noted::default()).save(&db.conn).await;
        assert!(matches!(result, Err(SaveError::Db { .. })), "{result:?}");
        assert_eq!(Board::read(&db.conn, board.id).await.unwrap().lists, before);
        retitle(&mut board, "y");
        board.assert_saves_as(&db, &format!("A:{} B:", "y".repeat(count))).await;
        assert_eq!(db.rows("outbox_events").await, events + 1);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn trigger_sees_each_delete_alone(db: TestDb) {
    board::create_tables(&db).await;
    gauge::create_tables(&db).await;
    create_trigger(&db, "DELETE ON board_lists", "INSERT INTO audit SELECT count(*) FROM board_lists").await;
    for count in SIZES {
        db.run("DELETE FROM audit").await;
        let mut board = store_lists(&db, count, 0).await;
        board.lists.clear();
        board.assert_saves_as(&db, "").await;
        assert_eq!(gauge::audited(&db).await, (0..count).collect::<Vec<_>>());
    }
}

/// Removes lists that each refer to the next one, and then lists that each refer to the previous one.
async fn assert_linked_lists_are_deleted_in_order(db: &TestDb, action: &str) {
    let link = format!("link bigint, FOREIGN KEY (link) REFERENCES board_lists (id) {action},");
    board::create_tables_with(db, "integer NOT NULL", &link).await;
    for step in [1, -1] {
        let mut errors = Vec::new();
        for count in SIZES {
            let mut board = store_lists(db, count, 0).await;
            let (first, last) = (board.lists[0].id, board.lists[count - 1].id);
            let linked = format!("id BETWEEN {first} AND {last} AND id + {step} BETWEEN {first} AND {last}");
            // MySQL cascades through at most 15 rows.
            db.run(&format!("UPDATE board_lists SET link = id + {step} WHERE {linked} AND ordinal % 5 <> 0")).await;
            board.lists.clear();
            let error = board.save(&db.conn).await.err().map(|error| error.to_string());
            let remaining = Board::read(&db.conn, board.id).await.unwrap().lists.len();
            assert_eq!((error.is_some(), remaining), if step == 1 { (false, 0) } else { (true, count) }, "{error:?}");
            errors.push(error);
        }
        assert_eq!(errors[0], errors[1]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn foreign_key_between_removed_children_is_checked_after_each(db: TestDb) {
    assert_linked_lists_are_deleted_in_order(&db, "").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cascade_between_removed_children_acts_after_each(db: TestDb) {
    assert_linked_lists_are_deleted_in_order(&db, "ON DELETE CASCADE").await;
}

#[databases(sqlite, postgres, mariadb)]
async fn child_that_another_transaction_has_moved_is_a_conflict(db: TestDb) {
    board::create_tables(&db).await;
    let edits: [fn(&mut Board); 3] =
        [|board| retitle(board, "y"), |board| board.lists[0].cards.reverse(), |board| board.lists[0].cards.clear()];
    for count in SIZES {
        for edit in edits {
            let mut board = store_cards(&db, count).await;
            let (card, list) = (board.lists[0].cards[count / 2].id, board.lists[1].id);
            db.run(&format!("UPDATE board_cards SET list_id = {list} WHERE id = {card}")).await;
            let before = Board::read(&db.conn, board.id).await.unwrap().lists.clone();
            edit(&mut board);
            let result = board.emit(Noted::default()).save(&db.conn).await;
            assert!(matches!(result, Err(SaveError::Conflict { .. })), "{count}: {result:?}");
            assert_eq!(Board::read(&db.conn, board.id).await.unwrap().lists, before);
        }
    }
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn children_with_composite_keys_are_removed_from_their_own_parent_only(db: TestDb) {
    board::create_tables(&db).await;
    let mut roots = [Labelled::new(board::new_row()), Labelled::new(board::new_row())];
    for root in &mut roots {
        root.labels.extend((100..300).map(|number| label::Model { board_id: 0, name: format!("it's {number}") }));
    }
    save_all(&mut roots, &db.conn).await.unwrap();
    roots[0].labels.drain(50..150);
    let expected = roots[0].labels.clone();
    with_statement_limit(&db, 30, async |pool| roots[0].save(pool).await.unwrap()).await;
    assert_eq!(Labelled::read(&db.conn, roots[0].id).await.unwrap().labels, expected);
    assert_eq!(db.rows("board_labels").await, 300);
}

/// Together, the values exceed MariaDB's `max_allowed_packet`.
#[databases(extended(sqlite, postgres, mariadb))]
async fn large_values_of_children_are_divided_among_statements(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = store_cards(&db, 300).await;
    retitle(&mut board, &"y".repeat(60_000));
    with_statement_limit(&db, 100, async |pool| board.save(pool).await.unwrap()).await;
    assert_eq!(db.count("SELECT count(*) FROM board_cards WHERE title_length = 60000").await, 300);
}

/// MySQL locks every row that it scans. The other rows make it use the foreign key's index to read the children.
#[databases(postgres, mariadb)]
async fn lock_on_the_child_of_another_root_delays_no_write(db: TestDb) {
    board::create_tables(&db).await;
    let locked = store_lists(&db, 1_000, 0).await.lists[0].id;
    let other = db.begin().await;
    other.execute_unprepared(&format!("SELECT name FROM board_lists WHERE id = {locked} FOR UPDATE")).await.unwrap();
    for count in SIZES {
        let mut board = store_lists(&db, count, 0).await;
        board.lists.reverse();
        let layout = board.layout();
        within(board.assert_saves_as(&db, &layout)).await;
        board.lists.clear();
        within(board.assert_saves_as(&db, "")).await;
    }
    other.rollback().await.unwrap();
}
