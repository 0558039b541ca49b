//! A projection owns the tables that it declares, and a rebuild clears only those.

use outbox_runtime::{
    admin::{
        RebuildError, RebuildReport,
        unstable::{InboxPolicy, remove_consumer},
    },
    consumer::{ConsumerError, ConsumerState},
    prelude::*,
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::{AUDIT, until},
    database_transport::{messages, new_transport, until_read},
    fixtures::tally,
    projection::{
        apply, assert_waits_for, catch_up, caught_up, create_model, is_caught_up, join, model, order, rebuild, reset,
        seed, start, totals, until_progress,
    },
    wait::within,
};

fn undeclared(db: &TestDb, name: &str) -> ProjectionBuilder {
    Projection::builder(db.conn.clone(), name).on(apply)
}

async fn owners(db: &TestDb) -> Vec<String> {
    db.texts("SELECT consumer_name FROM outbox_consumer_tables ORDER BY 1").await
}

async fn create_child(db: &TestDb, name: &str, parent: &str, on_delete: &str) {
    let key = format!("FOREIGN KEY (parent) REFERENCES {parent} (id) ON DELETE {on_delete}");
    db.run(&format!("CREATE TABLE {name} (id bigint PRIMARY KEY, parent bigint, {key})")).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn projection_must_declare_tables_that_exist(db: TestDb) {
    create_model(&db).await;
    for (builder, hint) in [(undeclared(&db, "totals"), "unmanaged_tables"), (totals(&db.conn).table("typo"), "typo")] {
        let result = within(builder.start(new_transport(&db).source())).await;
        assert!(matches!(&result, Err(ConsumerError::InvalidConfig(problem)) if problem.contains(hint)), "{result:?}");
    }
    assert_eq!(db.rows("outbox_consumer_tables").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_start_waits_until_its_table_is_empty(db: TestDb) {
    seed(&db, 2).await;
    db.run("INSERT INTO totals VALUES (1, 7)").await;
    let instance = start(&db, totals(&db.conn)).await;
    assert_waits_for(&db, "totals`").await;
    until(&mut instance.status(), |status| status.state() == ConsumerState::Waiting && status.health().ready).await;
    order(&db, 1..=1).await;
    assert_eq!(model(&db).await, (1, 7));

    db.run("DELETE FROM totals").await;
    caught_up(&instance).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (2, 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn empty_table_stays_owned_until_its_projection_is_removed(db: TestDb) {
    create_model(&db).await;
    catch_up(&db, undeclared(&db, "first").table("totals")).await;
    for (owner, next, policy) in [("first", "second", InboxPolicy::Keep), ("second", "third", InboxPolicy::Delete)] {
        let instance = start(&db, undeclared(&db, next).table("totals")).await;
        assert_waits_for(&db, &format!("`{owner}`")).await;
        assert_eq!(owners(&db).await, [owner]);
        remove_consumer(&db.conn, owner, policy, AUDIT).await.unwrap();
        caught_up(&instance).await;
        assert_eq!(owners(&db).await, [next]);
        within(instance.stop()).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn qualified_name_has_the_same_owner(db: TestDb) {
    create_model(&db).await;
    catch_up(&db, undeclared(&db, "first").table("totals")).await;
    let schema = db.texts(db.by_kind("SELECT 'main'", "SELECT current_schema()::text", "SELECT DATABASE()")).await;
    let qualified = format!("{}.totals", schema[0]);
    let _second = start(&db, undeclared(&db, "second").table(qualified.as_str())).await;
    assert_waits_for(&db, "`first`").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_clears_no_table_of_another_owner_and_releases_undeclared_ones(db: TestDb) {
    create_model(&db).await;
    db.run("CREATE TABLE notes (id bigint)").await;
    catch_up(&db, totals(&db.conn).table("notes")).await;
    catch_up(&db, undeclared(&db, "other").unmanaged_tables()).await;
    db.run("INSERT INTO notes VALUES (1)").await;
    let error = messages(rebuild(&db, undeclared(&db, "other").table("notes")).await.unwrap_err());
    assert!(error.contains("`totals`"), "{error}");
    assert_eq!(owners(&db).await, ["totals", "totals"]);

    rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!(owners(&db).await, ["totals"]);
    assert_eq!(db.rows("notes").await, 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn default_reset_clears_entities_and_tables_in_foreign_key_order(db: TestDb) {
    seed(&db, 2).await;
    db.create_table(tally::Entity).await;
    // Neither the order of the names nor that of the declarations works, in either direction.
    create_child(&db, "branches", "tallies", "RESTRICT").await;
    create_child(&db, "leaves", "branches", "RESTRICT").await;
    create_child(&db, "tree", "tree", "NO ACTION").await;
    let projection = || totals(&db.conn).table("branches").table("tree").entity(tally::Entity).table("leaves");
    catch_up(&db, projection()).await;
    db.run("INSERT INTO tallies (id, total, paid) VALUES (1, 0, false)").await;
    db.run("INSERT INTO tree VALUES (1, NULL), (2, 1)").await;
    for table in ["branches", "leaves", "totals"] {
        db.run(&format!("INSERT INTO {table} VALUES (1, 1)")).await;
    }
    assert_eq!(rebuild(&db, projection()).await.unwrap(), RebuildReport::default());
    assert_eq!(model(&db).await, (2, 2));
    for table in ["tallies", "branches", "leaves", "tree"] {
        assert_eq!(db.rows(table).await, 0, "{table}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn default_reset_never_cascades_into_an_undeclared_table(db: TestDb) {
    db.run("CREATE TABLE totals (id bigint PRIMARY KEY, orders bigint NOT NULL)").await;
    join(&db, 1..=1).await;
    catch_up(&db, totals(&db.conn)).await;
    db.run("UPDATE totals SET orders = 7").await;
    for on_delete in ["CASCADE", "SET NULL"] {
        create_child(&db, "notes", "totals", on_delete).await;
        db.run("INSERT INTO notes VALUES (1, 1)").await;
        let error = rebuild(&db, totals(&db.conn)).await.unwrap_err();
        assert_error!(error, RebuildError::Refused, "failed to reset");
        assert!(messages(error).contains("notes"));
        assert_eq!((model(&db).await, db.count("SELECT count(parent) FROM notes").await), ((1, 7), 1));
        db.run("DROP TABLE notes").await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unmanaged_tables_may_have_rows_and_need_a_reset_that_clears_the_declared_ones(db: TestDb) {
    seed(&db, 2).await;
    db.run("INSERT INTO totals VALUES (0, 7)").await;
    db.run("CREATE TABLE notes (id bigint)").await;
    let projection = || undeclared(&db, "totals").unmanaged_tables().table("notes");
    catch_up(&db, projection()).await;
    db.run("INSERT INTO notes VALUES (1)").await;
    let result = rebuild(&db, projection()).await;
    assert_error!(result, Err(RebuildError::Refused), "unmanaged tables");
    let result = rebuild(&db, projection().reset(reset)).await;
    assert_error!(result, Err(RebuildError::Refused), "failed to reset");
    assert_eq!(model(&db).await, (3, 9));

    db.run("DELETE FROM notes").await;
    rebuild(&db, projection().reset(reset)).await.unwrap();
    assert_eq!(model(&db).await, (2, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn added_table_needs_a_rebuild_while_it_is_declared(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    db.run("CREATE TABLE notes (id bigint)").await;
    // The second deployment finds the rows that the first has written.
    for _ in 0..2 {
        let instance = start(&db, totals(&db.conn).table("notes")).await;
        until_progress(&db, |progress| progress.to_string().contains("needs a rebuild: table `notes`")).await;
        assert!(!is_caught_up(&db).await);
        db.run("INSERT INTO notes VALUES (1)").await;
        within(instance.stop()).await.unwrap();
        catch_up(&db, totals(&db.conn)).await;
    }
    rebuild(&db, totals(&db.conn).table("notes")).await.unwrap();
    catch_up(&db, totals(&db.conn).table("notes")).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_projection_needs_a_rebuild_if_another_has_written_its_table(db: TestDb) {
    seed(&db, 2).await;
    for name in ["totals", "second"] {
        db.run("DELETE FROM totals").await;
        catch_up(&db, undeclared(&db, name).table("totals")).await;
        remove_consumer(&db.conn, name, InboxPolicy::Keep, AUDIT).await.unwrap();
    }
    let _instance = start(&db, totals(&db.conn)).await;
    until_progress(&db, |progress| progress.to_string().contains("needs a rebuild: table `totals`")).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_rename_replaces_the_waiting_entry(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, undeclared(&db, "first").table("totals")).await;
    let mistake = start(&db, totals(&db.conn)).await;
    assert_waits_for(&db, "`first`").await;
    within(mistake.stop()).await.unwrap();
    catch_up(&db, totals(&db.conn).stored_as("first")).await;
    assert!(is_caught_up(&db).await);
    remove_consumer(&db.conn, "totals", InboxPolicy::Keep, AUDIT).await.unwrap();
    assert_eq!(db.texts("SELECT consumer_name FROM outbox_consumer_registry").await, ["first"]);
    assert!(is_caught_up(&db).await);
    assert_eq!(model(&db).await, (2, 2));
}
