//! A root is an ordinary struct, whose author chooses its fields, visibility and derives.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::atomic::{AtomicU32, Ordering},
};

use axum::{Json, body::to_bytes, response::IntoResponse as _};
use outbox_runtime::{
    aggregate::{KeyOf, SaveError},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    fixtures::tally::{self, Tally},
};
use sea_orm::{DatabaseConnection, EntityTrait};
use serde_json::json;

use super::in_tx;
use crate::aggregate::fixtures::board::{self, Board, Noted, list, prepare};

#[aggregate(name = "outline", events(Noted))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Outline {
    #[children(order_column = ordinal)]
    lists: Vec<list::Model>,
    header: board::Model,
}

impl Outline {
    fn summarize(&mut self) {
        for list in &self.lists {
            self.header.title += &list.name;
        }
        self.emit(Noted::default());
    }
}

/// Has no derives, and cannot be cloned.
#[aggregate(name = "watched_board", events(Noted), generated(created_at))]
pub struct Watched {
    row: board::Model,
    #[transient]
    views: AtomicU32,
}

#[databases(sqlite, postgres, mariadb)]
async fn method_changes_the_row_while_it_borrows_the_children(db: TestDb) {
    let id = prepare(&db, "A: B:").await.id;
    Outline::modify(&db.conn, id, Outline::summarize).await.unwrap();
    assert_eq!(db.texts("SELECT title FROM boards").await, ["AB"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn derives_see_only_the_declared_fields(db: TestDb) {
    let id = prepare(&db, "A: B:").await.id;
    let mut outline = Outline::read(&db.conn, id).await.unwrap();
    outline.summarize();
    let body = to_bytes(Json(&outline).into_response().into_body(), usize::MAX).await.unwrap();
    let value: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(value, json!({ "lists": outline.lists, "header": outline.header }));
    let mut copy: Outline = serde_json::from_value(value).unwrap();
    assert!(copy.pending().is_empty());
    assert_eq!(copy, outline);
    assert_ne!(copy, Outline::default());
    let hasher = RandomState::new();
    assert_eq!(hasher.hash_one(&copy), hasher.hash_one(&outline));
    assert!(matches!(copy.save(&db.conn).await, Err(SaveError::Db { .. })), "a deserialized root is new");
    assert_eq!(outline.save(&db.conn).await.unwrap().events.len(), 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn transient_field_starts_as_default_and_survives_a_save(db: TestDb) {
    board::create_tables(&db).await;
    let view = |root: &mut Watched| {
        root.quota += 1;
        root.views.fetch_add(1, Ordering::Relaxed);
    };
    let mut root = Watched::new(board::new_row());
    for views in [1, 2] {
        view(&mut root);
        root.save(&db.conn).await.unwrap();
        assert_eq!(*root.views.get_mut(), views);
    }
    let mut root = Watched::modify(&db.conn, root.id, view).await.unwrap().into_inner();
    assert_eq!(*root.views.get_mut(), 1);
}

async fn count_all<A: Aggregate>(db: DatabaseConnection) -> usize {
    A::read_all(&db, <A::Entity as EntityTrait>::find()).await.unwrap().len()
}

/// Finds the only root in every way, and deletes it.
async fn find_and_delete<A: Aggregate>(tx: &Tx, key: fn() -> KeyOf<A>) -> anyhow::Result<()> {
    let all = <A::Entity as EntityTrait>::find;
    assert!(A::read_one(tx, all()).await?.is_some());
    assert!(A::load_one(tx, all()).await?.is_some());
    assert_eq!(A::load_all(tx, all()).await?.len(), 1);
    A::read(tx, key()).await?;
    A::modify(tx, key(), |_: &mut A| {}).await?;
    A::load(tx, key()).await?.save(tx).await?;
    A::load_exclusive(tx, key()).await?.delete(tx).await?;
    assert!(A::load_optional(tx, key()).await?.is_none());
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn generic_functions_work_with_any_aggregate(db: TestDb) {
    drop(prepare(&db, "A:x").await);
    db.create_table(tally::Entity).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    assert_eq!(tokio::spawn(count_all::<Watched>(db.conn.clone())).await.unwrap(), 1);
    let work = in_tx(&db, async |tx: &Tx| {
        find_and_delete::<Board>(tx, || 1).await?;
        find_and_delete::<Tally>(tx, || 1).await
    });
    work.await.unwrap();
    assert_eq!((db.rows("board_cards").await, db.rows("tallies").await), (0, 0));
}
