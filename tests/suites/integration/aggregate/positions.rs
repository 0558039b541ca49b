//! The order of children, with and without a position column.

use outbox_runtime::{
    aggregate::{LoadError, SaveError},
    prelude::*,
    testing::loaded,
};
use outbox_test_support::{TestDb, assert_error};

use super::children::{album, album_genre};
use crate::aggregate::fixtures::board::{self, Board, Labelled, Noted, card, label, list, new_card, new_list, prepare};

fn ordinals(board: &Board) -> Vec<i32> {
    board.lists.iter().map(|list| list.ordinal).collect()
}

/// Stores the lists A, B and C at 10, 20 and 30.
async fn prepare_spaced(db: &TestDb) -> Board {
    let id = prepare(db, "A: B: C:").await.id;
    db.run("UPDATE board_lists SET ordinal = id * 10").await;
    Board::read(&db.conn, id).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn replaced_first_child_stays_first_as_in_a_unit_test(db: TestDb) {
    let mut board = prepare(&db, "A: B: C:").await;
    board.lists[0] = new_list("X");
    let simulated = loaded(board.clone()).unwrap();
    board.assert_saves_as(&db, "X: B: C:").await;
    assert_eq!(ordinals(&board), [0, 1, 2]);
    assert_eq!(simulated.lists, board.lists);
}

#[databases(sqlite, postgres, mariadb)]
async fn reordered_children_exchange_positions_under_a_unique_index(db: TestDb) {
    let mut board = prepare_spaced(&db).await;
    board.lists.swap(0, 2);
    board.emit(Noted::default()).assert_saves_as(&db, "C: B: A:").await;
    assert_eq!((ordinals(&board), db.log().await.len()), (vec![10, 20, 30], 1));
    board.lists.rotate_left(1);
    board.assert_saves_as(&db, "B: A: C:").await;
    assert_eq!((ordinals(&board), board.revision), (vec![10, 20, 30], 3));
    assert_eq!(db.texts("SELECT name FROM board_lists ORDER BY id").await, ["A", "B", "C"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn new_child_moves_its_successors_only_as_needed_and_removal_leaves_a_gap(db: TestDb) {
    let mut board = prepare_spaced(&db).await;
    for (name, proposed, expected) in
        [("X", 12, vec![10, 12, 20, 30]), ("Y", 99, vec![10, 11, 12, 20, 30]), ("Z", 0, vec![10, 11, 12, 13, 20, 30])]
    {
        board.lists.insert(1, new_list(name));
        board.lists[1].ordinal = proposed;
        board.save(&db.conn).await.unwrap();
        assert_eq!(ordinals(&board), expected, "{name}");
    }
    board.lists.remove(2);
    board.assert_saves_as(&db, "A: Z: X: B: C:").await;
    assert_eq!(ordinals(&board), [10, 11, 13, 20, 30]);
}

#[databases(sqlite, postgres, mariadb)]
async fn assigned_positions_must_agree_with_the_order(db: TestDb) {
    let mut board = prepare_spaced(&db).await;
    for ordinal in [20, 25] {
        board.lists[0].ordinal = ordinal;
        for error in [loaded(board.clone()).unwrap_err(), board.save(&db.conn).await.unwrap_err()] {
            assert_error!(error, SaveError::Invalid, "cannot save children", "`board_lists`");
        }
    }
    board.lists.sort_by_key(|list| list.ordinal);
    board.assert_saves_as(&db, "B: A: C:").await;
    assert_eq!(ordinals(&board), [20, 25, 30]);
}

#[databases(sqlite, postgres, mariadb)]
async fn null_position_loads_last_and_is_kept_until_the_list_changes(db: TestDb) {
    let id = prepare(&db, "A:xyz").await.id;
    db.run("UPDATE board_cards SET ordinal = NULL WHERE title <> 'z'").await;
    let mut board = Board::read(&db.conn, id).await.unwrap();
    board.assert_saves_as(&db, "A:zxy").await;
    assert_eq!((board.revision, board.lists[0].cards[1].ordinal), (1, None));
    board.lists[0].cards.push(new_card("w"));
    board.assert_saves_as(&db, "A:zxyw").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_reorder_keeps_the_positions_and_can_be_repeated(db: TestDb) {
    let mut board = prepare(&db, "A:xyz").await;
    let before = board.lists.clone();
    board.lists[0].cards.reverse();
    board.lists[0].cards[2].title = "!".into();
    assert!(matches!(board.save(&db.conn).await, Err(SaveError::Db { .. })));
    assert_eq!(Board::read(&db.conn, board.id).await.unwrap().lists, before);
    board.lists[0].cards[2].title = "w".into();
    board.assert_saves_as(&db, "A:zyw").await;
}

#[test]
fn position_cannot_overflow() {
    let mut board = Board::open("A:x");
    board.lists[0].cards.insert(0, card::Model { ordinal: Some(i32::MAX), ..new_card("w") });
    assert_error!(loaded(board), Err(SaveError::Invalid), "cannot save children", "`board_cards`");
}

#[databases(sqlite, postgres, mariadb)]
async fn children_without_a_position_are_a_set_in_key_order(db: TestDb) {
    board::create_tables(&db).await;
    let names = |root: &Labelled| root.labels.iter().map(|label| label.name.as_str()).collect::<String>();
    let mut root = Labelled::new(board::new_row());
    root.labels.extend(["c", "a", "B"].map(|name| label::Model { board_id: 0, name: name.into() }));
    assert_eq!(names(&loaded(root.clone()).unwrap()), "Bac");
    root.save(&db.conn).await.unwrap();
    assert_eq!(names(&Labelled::read(&db.conn, root.id).await.unwrap()), "Bac");
    root.labels.reverse();
    assert_eq!(root.save(&db.conn).await.unwrap().revision, 1);
    assert_eq!(names(&root), "Bac");
}

#[aggregate(name = "ordered_by_key", events(Noted))]
#[derive(Debug)]
pub struct OrderedByKey {
    row: album::Model,
    #[children(order_column = genre_id)]
    genres: Vec<album_genre::Model>,
}

#[aggregate(name = "ordered_by_parent", events(Noted))]
#[derive(Debug)]
pub struct OrderedByParent {
    row: board::Model,
    #[children(order_column = board_id)]
    lists: Vec<list::Model>,
}

#[databases(sqlite, postgres, mariadb)]
async fn position_inside_a_key_is_refused(db: TestDb) {
    let id = prepare(&db, "A:").await.id;
    let result = OrderedByKey::new(album::Model { artist: 1, number: 1, revision: 1 }).save(&db.conn).await;
    assert_error!(result, Err(SaveError::Invalid), "cannot save children", "`album_genres`");
    let result = OrderedByParent::read(&db.conn, id).await;
    assert_error!(result, Err(LoadError::Invalid), "cannot load children", "`board_lists`");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn list_can_be_replaced_by_new_models_with_the_same_keys(db: TestDb) {
    let mut board = prepare(&db, "A: B: C:").await;
    for (board_id, ranks, layout) in
        [(0, [0, 1, 2], "C: B: A:"), (board.id, [0; 3], "A: B: C:"), (0, [0; 3], "C: B: A:")]
    {
        board.lists.reverse();
        for (list, ordinal) in board.lists.iter_mut().zip(ranks) {
            list.row = list::Model { id: list.id, board_id, ordinal, name: list.name.clone() };
        }
        board.assert_saves_as(&db, layout).await;
        assert_eq!(ordinals(&board), [0, 1, 2]);
    }
    board.lists[2].ordinal = 0;
    assert_error!(board.save(&db.conn).await, Err(SaveError::Invalid), "cannot save children");
}
