//! A child that changes its parent keeps the rows that refer to it, or the save fails.

use outbox_runtime::{
    TxError,
    aggregate::{NotCancelSafe, SaveError, find_cause},
    prelude::*,
    testing::{TestService, loaded},
};
use outbox_test_support::{Kind, TestDb, assert_error, test_service::service};
use sea_orm::{ConnectionTrait as _, DbErr, EntityTrait as _, SqlErr, TransactionSession as _, TransactionTrait as _};

use super::{
    children::{new_stop, prepare_route},
    in_tx,
};
use crate::aggregate::fixtures::board::{self, Board, Labelled, List, Noted, card, label, new_card, new_list, prepare};

/// An insert would refuse the stored values.
fn reset_generated_columns(card: &mut card::Model) {
    *card = card::Model { id: card.id, list_id: card.list_id, ..new_card(&card.title) };
}

async fn prepare_pair(db: &TestDb) -> [Board; 2] {
    let source = prepare(db, "A:x").await;
    let mut target = Board::open("B:");
    target.save(&db.conn).await.unwrap();
    [source, target]
}

fn reparent_card([source, target]: &mut [Board; 2]) {
    target.lists[0].cards.push(source.lists[0].cards.remove(0));
}

async fn assert_stored(db: &TestDb, layouts: [&str; 2], comments: i64) {
    for (id, layout) in (1..).zip(layouts) {
        assert_eq!(Board::read(&db.conn, id).await.unwrap().layout(), layout);
    }
    assert_eq!(db.rows("comments").await, comments);
}

#[track_caller]
fn assert_reparenting_refused(error: SaveError, expected: &str) {
    assert_error!(error, SaveError::Refused, &format!("reparenting a row of `{expected}`"));
}

#[databases(sqlite, postgres, mariadb)]
async fn reparenting_within_an_aggregate_keeps_referring_rows(db: TestDb) {
    let mut board = prepare(&db, "A:wx B:yz").await;
    // Each card takes the position that the other one releases.
    let [first, second] = &mut board.lists[..] else { panic!("expected two lists") };
    std::mem::swap(&mut first.cards[0], &mut second.cards[0]);
    board.assert_saves_as(&db, "A:yx B:wz").await;

    let cards = board.lists[0].cards.split_off(1);
    board.lists.push(List { cards, ..new_list("C") });
    board.assert_saves_as(&db, "A:y B:wz C:x").await;

    let removed = board.lists.remove(0);
    board.lists[0].cards.insert(0, removed.cards[0].clone());
    board.assert_saves_as(&db, "B:ywz C:x").await;
    assert_eq!(db.rows("comments").await, 4);

    // A new list takes the position of a removed one, and two of its cards.
    board.lists[0].row = new_list("D").row;
    board.lists[0].ordinal = 1;
    board.lists[0].cards.pop();
    board.assert_saves_as(&db, "D:yw C:x").await;
    assert_eq!((db.rows("comments").await, db.rows("board_lists").await), (3, 2));
}

#[databases(sqlite, postgres, mariadb)]
async fn assigned_foreign_key_and_child_in_two_lists_are_refused(db: TestDb) {
    let original = prepare(&db, "A:x B:").await;
    let mut assigned = original.clone();
    assigned.lists[0].cards[0].list_id = original.lists[1].id;
    let mut copied = original.clone();
    copied.lists[1].cards.clone_from(&original.lists[0].cards);
    for mut board in [assigned, copied] {
        let result = board.save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), "cannot save children", "`board_cards`");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn reparenting_to_another_aggregate_cannot_commit_even_if_the_error_is_ignored(db: TestDb) {
    drop(prepare_pair(&db).await);
    for case in ["save", "delete", "savepoint", "assigned foreign key"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut boards = [Board::load(tx, 1).await?, Board::load(tx, 2).await?];
            reparent_card(&mut boards);
            let [source, target] = &mut boards;
            match case {
                "delete" => drop(source.delete(tx).await?),
                "savepoint" => {
                    let savepoint = tx.begin().await?;
                    source.save(&savepoint).await?;
                    savepoint.commit().await?;
                }
                _ => drop(source.save(tx).await?),
            }
            if case == "assigned foreign key" {
                target.lists[0].cards[0].list_id = 2;
            }
            assert_reparenting_refused(target.save(tx).await.unwrap_err(), "board_cards");
            Ok(())
        });
        let error = work.await.expect_err(case);
        assert!(matches!(error.downcast_ref::<TxError>(), Some(TxError::Aborted)), "{case}: {error:?}");
        assert_stored(&db, ["A:x", "B:"], 1).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn rollback_of_the_destinations_savepoint_does_not_commit_half_a_reparenting(db: TestDb) {
    drop(prepare_pair(&db).await);
    let work = in_tx(&db, async |tx: &Tx| {
        let mut boards = [Board::load(tx, 1).await?, Board::load(tx, 2).await?];
        reparent_card(&mut boards);
        boards[0].save(tx).await?;
        let savepoint = tx.begin().await?;
        assert_reparenting_refused(boards[1].save(&savepoint).await.unwrap_err(), "board_cards");
        Ok(savepoint.rollback().await?)
    });
    work.await.unwrap_err();
    assert_stored(&db, ["A:x", "B:"], 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn saving_the_destination_first_is_a_unique_violation(db: TestDb) {
    let mut boards = prepare_pair(&db).await;
    reparent_card(&mut boards);
    reset_generated_columns(&mut boards[1].lists[0].cards[0]);
    let work = transact(&db.conn, async |tx: &Tx| boards[1].clone().save(tx).await);
    let error = DbErr::from(work.await.unwrap_err());
    assert!(matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{error:?}");
    assert_stored(&db, ["A:x", "B:"], 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn save_all_and_a_plain_transaction_refuse_a_reparenting(db: TestDb) {
    let mut boards = prepare_pair(&db).await;
    reparent_card(&mut boards);
    for _ in 0..2 {
        assert_reparenting_refused(save_all(&mut boards, &db.conn).await.unwrap_err(), "board_cards");
        boards.reverse();
    }
    let tx = db.begin().await;
    boards[0].save(&NotCancelSafe(&tx)).await.unwrap();
    assert_reparenting_refused(boards[1].save(&NotCancelSafe(&tx)).await.unwrap_err(), "board_cards");
    tx.rollback().await.unwrap();
    assert_stored(&db, ["A:x", "B:"], 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn child_whose_key_contains_its_parent_cannot_be_reparented_within_an_aggregate(db: TestDb) {
    let mut route = prepare_route(&db).await;
    route.stops.push(new_stop(2, "Cork", &[1]));
    route.save(&db.conn).await.unwrap();
    route.stops[0].parcels = std::mem::take(&mut route.stops[1].parcels);
    assert_reparenting_refused(loaded(route.clone()).unwrap_err(), "route_parcels");
    assert_reparenting_refused(route.save(&db.conn).await.unwrap_err(), "route_parcels");
}

#[databases(sqlite, postgres, mariadb)]
async fn child_whose_key_contains_its_root_cannot_be_reparented_in_either_order(db: TestDb) {
    drop(prepare_pair(&db).await);
    db.run("INSERT INTO board_labels VALUES (1, 'red')").await;
    for first in [0_usize, 1] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut roots = [Labelled::load(tx, 1).await?, Labelled::load(tx, 2).await?];
            roots[1].labels = std::mem::take(&mut roots[0].labels);
            roots[first].save(tx).await?;
            assert_reparenting_refused(roots[1 - first].save(tx).await.unwrap_err(), "board_labels");
            Ok(())
        });
        work.await.unwrap_err();
    }
    // A newly built child is not a reparenting.
    let mut roots = [Labelled::read(&db.conn, 1).await.unwrap(), Labelled::new(board::new_row())];
    let name = roots[0].labels.remove(0).name;
    roots[1].labels.push(label::Model { board_id: 0, name });
    save_all(&mut roots, &db.conn).await.unwrap();
    assert_eq!(db.count("SELECT board_id FROM board_labels").await, 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn copy_with_a_new_key_is_not_a_reparenting(db: TestDb) {
    let mut boards = prepare_pair(&db).await;
    let copy = new_card(&boards[0].lists[0].cards.remove(0).title);
    boards[1].lists[0].cards.push(copy);
    save_all(&mut boards, &db.conn).await.unwrap();
    assert_stored(&db, ["A:", "B:x"], 0).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn every_write_on_a_pool_refuses_a_child_of_another_root(db: TestDb) {
    drop(prepare_pair(&db).await);
    let remove = |board: &mut Board| anyhow::Ok(board.lists[0].cards.remove(0));
    let mut card = Board::modify(&db.conn, 1, remove).await.unwrap().returned;
    reset_generated_columns(&mut card);
    let add = |board: &mut Board| board.lists[0].cards.push(card.clone());

    let mut stored = Board::read(&db.conn, 2).await.unwrap();
    let mut new = Board::open("C:");
    add(&mut stored);
    add(&mut new);
    let each = Board::modify_each(&db.conn, board::Entity::find_by_id(2_i64), add).await.unwrap_err();
    let errors = [
        Board::modify(&db.conn, 2, add).await.unwrap_err().into(),
        stored.save(&db.conn).await.unwrap_err(),
        new.save(&db.conn).await.unwrap_err(),
        save_all(&mut [stored], &db.conn).await.unwrap_err(),
    ];
    for error in errors.iter().chain([find_cause::<SaveError>(&each).unwrap()]) {
        let SaveError::Refused(why) = error else { panic!("{error:?}") };
        assert!(why.contains("reparenting a row of `board_cards`"), "{why}");
        for recipe in ["Reparenting a row between aggregates", "Copying child rows"] {
            assert!(why.contains(recipe), "{why}");
            assert!(include_str!("../../../../book/src/recipes.md").contains(&format!("## {recipe}\n")));
        }
    }
    assert_stored(&db, ["A:", "B:"], 0).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn copy_that_refers_to_its_original_parent_needs_a_tx(db: TestDb) {
    drop(prepare_pair(&db).await);
    let copy = |board_id, name: &'static str| {
        move |root: &mut Labelled| root.labels.push(label::Model { board_id, name: name.into() })
    };
    let error = Labelled::modify(&db.conn, 2, copy(1, "red")).await.unwrap_err();
    assert_reparenting_refused(error.into(), "board_labels");
    Labelled::modify(&db.conn, 2, copy(2, "green")).await.unwrap();
    // A `Tx` knows that it has not deleted the original.
    in_tx(&db, async |tx: &Tx| Ok(Labelled::modify(tx, 2, copy(1, "blue")).await?))
        .await
        .unwrap()
        .into_inner()
        .discard();
    assert_eq!(db.texts("SELECT name FROM board_labels WHERE board_id = 2 ORDER BY name").await, ["blue", "green"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn direct_update_under_both_locks_keeps_referring_rows(db: TestDb) {
    drop(prepare_pair(&db).await);
    let work = in_tx(&db, async |tx: &Tx| {
        for id in [1, 2] {
            Board::load(tx, id).await?.discard();
        }
        tx.execute_unprepared("UPDATE board_cards SET list_id = 2").await?;
        for id in [1, 2] {
            Board::modify(tx, id, |board: &mut Board| {
                board.emit(Noted::default());
            })
            .await?;
        }
        Ok(())
    });
    work.await.unwrap();
    assert_stored(&db, ["A:", "B:x"], 1).await;
    assert_eq!(db.log().await.len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn test_service_reports_a_reparenting_in_two_transactions(db: TestDb) {
    drop(prepare_pair(&db).await);
    let app = TestService::new(service(&db)).await.unwrap();
    let remove = |board: &mut Board| {
        board.emit(Noted::default());
        anyhow::Ok(board.lists[0].cards.remove(0))
    };
    let add = |mut card: card::Model| {
        reset_generated_columns(&mut card);
        move |board: &mut Board| {
            board.emit(Noted::default());
            let list_id = board.lists[0].id;
            board.lists[0].cards.push(card::Model { list_id, ..card });
        }
    };
    // Returning a child to its parent is not a reparenting.
    for (from, to, uses_tx) in [(1, 1, false), (1, 2, false), (2, 1, true)] {
        if uses_tx {
            let card = in_tx(&db, async |tx: &Tx| Ok(Board::modify(tx, from, remove).await?.returned)).await.unwrap();
            in_tx(&db, async |tx: &Tx| Ok(Board::modify(tx, to, add(card.clone())).await?)).await.unwrap();
        } else {
            let card = Board::modify(&db.conn, from, remove).await.unwrap().returned;
            app.settle().await.unwrap();
            Board::modify(&db.conn, to, add(card)).await.unwrap();
        }
        let report = format!("{:?}", app.settle().await.err());
        assert_eq!(report.contains("reparenting a row of `board_cards`"), from != to, "{report}");
        app.settle().await.unwrap();
    }
}

mod device {
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::board::{self, child_of};

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "devices")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub serial: String,
        pub board_id: i64,
    }

    child_of!(board, BoardId);

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "equipped_board", events(Noted), silent(devices))]
pub struct Equipped {
    row: board::Model,
    #[children]
    devices: Vec<device::Model>,
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn test_service_allows_the_reuse_of_an_assigned_key_unless_a_table_refers_to_it(db: TestDb) {
    drop(prepare_pair(&db).await);
    db.create_table(device::Entity).await;
    let app = TestService::new(service(&db)).await.unwrap();
    let hand_over = async |from: i64, to: i64| {
        Equipped::modify(&db.conn, from, |root| root.devices.clear()).await.unwrap();
        let device = device::Model { serial: "s1".into(), board_id: to };
        Equipped::modify(&db.conn, to, |root| root.devices.push(device)).await.unwrap();
        app.settle().await
    };
    hand_over(2, 1).await.unwrap();
    hand_over(1, 2).await.unwrap();
    let key = "FOREIGN KEY (serial) REFERENCES devices (serial)";
    if db.kind == Kind::MariaDb {
        // Both columns need the same collation.
        db.run(&format!("CREATE TABLE repairs LIKE devices; ALTER TABLE repairs ADD {key}")).await;
    } else {
        db.run(&format!("CREATE TABLE repairs (serial varchar(255), {key})")).await;
    }
    let report = format!("{:?}", hand_over(2, 1).await.unwrap_err());
    assert!(report.contains("reparenting a row of `devices`"), "{report}");
}
