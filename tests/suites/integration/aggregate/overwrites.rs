//! A save fails if another statement of its transaction has changed the rows, and reads back its own triggers' changes.

use outbox_runtime::{
    aggregate::{NotCancelSafe, SaveError},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    fixtures::{self, tally::Tally},
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};

use super::{
    fixtures::{
        board::{Board, Noted, prepare},
        trigger::create_trigger,
    },
    in_tx,
};

const BONUS: &str = "UPDATE tallies SET total = total + 10";

fn assert_superseded(error: &anyhow::Error, column: &str) {
    assert!(
        matches!(error.downcast_ref::<SaveError>(), Some(SaveError::Refused(why)) if why.contains("on one root")),
        "{error:?}"
    );
    assert!(error.to_string().contains(column), "{error}");
}

#[databases(sqlite, postgres, mariadb)]
async fn column_that_a_statement_has_changed_cannot_be_saved(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 100).save(&db.conn).await.unwrap();
    for case in ["after the load", "after a save", "in a savepoint"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            if case == "after a save" {
                tally.pay();
                tally.save(tx).await?;
            }
            if case == "in a savepoint" {
                let savepoint = tx.begin().await?;
                savepoint.execute_unprepared(BONUS).await?;
                savepoint.commit().await?;
            } else {
                tx.execute_unprepared(BONUS).await?;
            }
            // Both arrive at 110, but the sum of their changes is 120.
            tally.raise(10);
            Ok(tally.save(tx).await?)
        });
        assert_superseded(&work.await.expect_err(case), "tallies.total");
    }
    assert_eq!(db.count("SELECT total FROM tallies").await, 100);
}

#[databases(sqlite, postgres, mariadb)]
async fn version_does_not_hide_a_changed_column_of_the_root_or_a_child(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    for table in ["boards", "board_cards"] {
        let rename = format!("UPDATE {table} SET title = 'helper'");
        let edit = |board: &mut Board| {
            board.title.push('1');
            board.lists[0].cards[0].title.push('1');
        };
        let work = in_tx(&db, async |tx: &Tx| {
            let mut board = Board::load(tx, 1).await?;
            tx.execute_unprepared(&rename).await?;
            edit(&mut board);
            Ok(board.save(tx).await?)
        });
        assert_superseded(&work.await.expect_err(table), &format!("{table}.title"));

        // Unlike `read`, this returns a root that only its version protects.
        let mut board = Board::modify(&db.conn, 1, |_| {}).await.unwrap().into_inner();
        let plain = db.begin().await;
        plain.execute_unprepared(&rename).await.unwrap();
        edit(&mut board);
        assert_superseded(&board.save(&NotCancelSafe(&plain)).await.expect_err(table).into(), table);
        plain.rollback().await.unwrap();
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn change_to_anything_that_a_method_may_have_read_fails_a_save_or_delete(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    for (sql, place) in [
        ("UPDATE boards SET title = 'other'", "`boards.title`"),
        ("UPDATE boards SET revision = revision + 1", "`boards.revision`"),
        ("UPDATE board_cards SET title = 'y'", "`board_cards.title`"),
        ("DELETE FROM board_cards", "`board_cards`"),
        ("INSERT INTO board_lists (board_id, ordinal, name) VALUES (1, 5, 'B')", "`board_lists`"),
    ] {
        for operation in ["save", "empty save", "delete"] {
            let work = in_tx(&db, async |tx: &Tx| {
                let mut board = Board::load(tx, 1).await?;
                tx.execute_unprepared(sql).await?;
                if operation != "empty save" {
                    board.emit(Noted { numbers: Vec::new(), text: format!("{} {}", board.title, board.layout()) });
                }
                if operation == "delete" {
                    board.delete(tx).await?;
                } else {
                    board.save(tx).await?;
                }
                Ok(())
            });
            let error = work.await.expect_err(sql);
            assert_superseded(&error, place);
            assert!(error.to_string().contains("load it again"), "{operation}: {error}");
        }
    }
    assert_eq!(db.log().await.len(), 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn changes_to_generated_columns_reach_the_root_unless_it_writes_them(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    let change = |quota: i64| {
        in_tx(&db, async move |tx: &Tx| {
            let mut board = Board::load(tx, 1).await?;
            tx.execute_unprepared("UPDATE boards SET quota = quota + 45").await?;
            tx.execute_unprepared("UPDATE board_cards SET colour = 'red'").await?;
            board.title = "renamed".into();
            board.quota += quota;
            board.save(tx).await?;
            board.quota += 1;
            board.lists[0].cards[0].colour.push('!');
            Ok(board.save(tx).await?)
        })
    };
    assert_superseded(&change(1).await.unwrap_err(), "boards.quota");
    change(0).await.unwrap();
    let board = Board::read(&db.conn, 1).await.unwrap();
    assert_eq!((board.title.as_str(), board.quota, board.lists[0].cards[0].colour.as_str()), ("renamed", 51, "red!"));
}

#[databases(postgres)]
async fn child_that_another_transaction_has_changed_causes_a_retry(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    let work = in_tx(&db, async |tx: &Tx| {
        let mut board = Board::load(tx, 1).await?;
        db.run("DELETE FROM board_cards").await;
        tx.execute_unprepared("SELECT 1").await?;
        board.title = board.layout();
        Ok(board.save(tx).await?)
    });
    assert_eq!(work.await.unwrap().title, "A:");
}

#[databases(sqlite)]
async fn save_of_another_root_can_change_the_column_through_a_trigger(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 100).save(&db.conn).await.unwrap();
    db.run(&format!("CREATE TRIGGER referral AFTER INSERT ON tallies BEGIN {BONUS} WHERE id = 1; END")).await;
    let work = in_tx(&db, async |tx: &Tx| {
        let mut tally = Tally::load(tx, 1).await?;
        Tally::open(2, 0).save(tx).await?;
        tally.raise(1);
        Ok(tally.save(tx).await?)
    });
    assert_superseded(&work.await.unwrap_err(), "tallies.total");
}

#[databases(sqlite, postgres, mariadb)]
async fn save_reads_back_what_the_trigger_of_a_child_has_changed_in_the_root(db: TestDb) {
    drop(prepare(&db, "A:").await);
    create_trigger(&db, "INSERT ON board_cards", "UPDATE boards SET quota = quota - 1, title = 'charged'").await;
    let work = in_tx(&db, async |tx: &Tx| {
        let mut board = Board::load(tx, 1).await?;
        board.add("x");
        board.emit_with(|stored| Noted { numbers: Vec::new(), text: stored.title.clone() });
        board.save(tx).await?;
        tx.execute_unprepared("SELECT 1").await?;
        board.quota += 10;
        Ok(board.save(tx).await?)
    });
    assert_eq!(work.await.unwrap().quota, 14);
    assert_eq!(db.log().await[1].payload["text"], "charged");
}

#[databases(sqlite, postgres, mariadb)]
async fn save_reads_back_what_the_trigger_of_the_root_has_changed_in_a_child(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    create_trigger(&db, "UPDATE ON boards", "UPDATE board_cards SET title = 'y'").await;
    let board = Board::modify(&db.conn, 1, |board| board.title.push('!')).await.unwrap();
    assert_eq!(board.layout(), "A:y");
}

/// A trigger of MySQL cannot update its own table.
#[databases(sqlite, postgres)]
async fn save_reads_back_what_a_trigger_has_changed_in_its_own_row(db: TestDb) {
    fixtures::create_tables(&db).await;
    create_trigger(&db, "INSERT ON tallies", BONUS).await;
    let mut tally = Tally::open(1, 100);
    assert_eq!(tally.save(&db.conn).await.unwrap().total, 110);

    // The trigger of the first root changes the second one before it is written.
    let work = in_tx(&db, async |tx: &Tx| {
        let mut roots = [Tally::open(0, 0), Tally::load(tx, 1).await?];
        roots[1].raise(1);
        Ok(save_all(&mut roots, tx).await?)
    });
    assert_superseded(&work.await.unwrap_err(), "tallies.total");
}
