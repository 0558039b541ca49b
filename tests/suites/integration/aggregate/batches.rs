//! The number of statements that write children, and the hooks of rows that share a statement.

use outbox_runtime::aggregate::SaveError;
use outbox_test_support::{Kind, TestDb};

use crate::aggregate::fixtures::board::{self, Board, card::HOOK_CALLS, new_card, prepare};

/// Saves the board, and counts the inserts, updates, deletes and reads of cards. Resets [`HOOK_CALLS`] first.
async fn count_statements(db: &TestDb, board: &mut Board) -> [usize; 4] {
    let (pool, statements) = db.connect_recording().await;
    HOOK_CALLS.set((0, 0));
    board.save(&pool).await.unwrap();
    let sql: Vec<_> =
        statements.try_iter().map(|statement| statement.sql).filter(|sql| sql.contains("board_cards")).collect();
    ["INSERT", "UPDATE", "DELETE", "SELECT"].map(|verb| sql.iter().filter(|sql| sql.starts_with(verb)).count())
}

/// A save reads the children back once. MariaDB also needs a read in place of each `RETURNING`.
fn reads(db: &TestDb, writes: usize) -> usize {
    if db.kind == Kind::MariaDb { 1 + writes } else { 1 }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn two_thousand_children_of_many_parents_take_three_inserts(db: TestDb) {
    board::create_tables(&db).await;
    for has_keys in [false, true] {
        let mut board = Board::open(&"A: ".repeat(20));
        for (number, index) in (0..2_000_i64).zip((0..20_usize).cycle()) {
            let mut card = new_card(&format!("{number},"));
            if has_keys {
                card.id = 100_000 - number;
            }
            board.lists[index].cards.push(card);
        }
        let layout = board.layout();
        assert_eq!(count_statements(&db, &mut board).await, [3, 0, 0, reads(&db, 3)]);
        assert_eq!(HOOK_CALLS.get(), (2_000, 2_000));
        assert_eq!(board.layout(), layout);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn large_rows_make_smaller_batches(db: TestDb) {
    let mut board = prepare(&db, "A:").await;
    board.lists[0].cards.extend((0..40).map(|_| new_card(&"x".repeat(60_000))));
    // Seventeen rows fit in a statement.
    assert_eq!(count_statements(&db, &mut board).await, [4, 0, 0, reads(&db, 4)]);
}

#[databases(sqlite, postgres, mariadb)]
async fn updates_and_deletes_take_a_statement_per_row_and_a_swap_one_more(db: TestDb) {
    let mut board = prepare(&db, "A:vwxyz").await;
    board.lists[0].cards.drain(..2);
    board.lists[0].cards[0].title = "a".into();
    assert_eq!(count_statements(&db, &mut board).await, [0, 1, 2, reads(&db, 1)]);
    board.lists[0].cards.swap(0, 2);
    assert_eq!(count_statements(&db, &mut board).await, [0, 3, 0, reads(&db, 2)]);
    assert_eq!(HOOK_CALLS.get(), (2, 2));
    assert_eq!(count_statements(&db, &mut board).await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn before_save_that_awaits_sees_all_earlier_rows(db: TestDb) {
    assert_eq!(prepare(&db, "A:#xy## B:z#").await.layout(), "A:0xy34 B:z6");
    assert_eq!(count_statements(&db, &mut Board::open("A:wxy~z")).await, [3, 0, 0, reads(&db, 3)]);
}

#[databases(sqlite, postgres, mariadb)]
async fn after_save_that_runs_sql_sees_no_later_rows(db: TestDb) {
    board::create_tables(&db).await;
    Board::open("A:++++").save(&db.conn).await.unwrap();
    assert_eq!(db.rows("comments").await, 1 + 2 + 3 + 4);
}

#[databases(sqlite, postgres, mariadb)]
async fn hook_error_inside_a_batch_stores_nothing(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = Board::open("A:wx!");
    board.add("z");
    assert!(matches!(board.save(&db.conn).await, Err(SaveError::Db { .. })));
    assert_eq!(db.stored("board_cards").await, [0; 4]);
    board.lists[0].cards[2].title = "y".into();
    board.assert_saves_as(&db, "A:wxyz").await;
    assert_eq!(db.log().await[0].payload["numbers"][2], board.lists[0].cards[3].id);
}

/// Galera and other clusters increase the step between generated keys.
#[databases(mariadb)]
async fn keys_of_a_batch_need_not_be_consecutive(db: TestDb) {
    use sea_orm::ConnectionTrait as _;

    board::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    pool.execute_unprepared("SET SESSION auto_increment_increment = 3").await.unwrap();
    let mut board = Board::open("A:w B:x C:y D:z");
    board.save(&pool).await.unwrap();
    assert_eq!((board.layout().as_str(), board.lists[3].id), ("A:w B:x C:y D:z", 10));
}
