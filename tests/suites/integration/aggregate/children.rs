//! Loading, versioning and saving roots with their child rows.

use std::sync::atomic::{AtomicU32, Ordering};

use outbox_runtime::{
    aggregate::{LoadError, SaveError},
    prelude::*,
};
use outbox_test_support::{
    Failed, TestDb, assert_error,
    fixtures::{
        self,
        cart::{self, Cart, CartId},
    },
};
use sea_orm::EntityTrait as _;
use serde_json::json;
use uuid::Uuid;

use crate::aggregate::fixtures::{
    bill::{self, Bill},
    quote::{self, Quote, remark},
    route::{self, Route, Stop, parcel, stop},
};

/// Stores a quote with the items `pen` and `ink`, and returns its ID.
async fn prepare(db: &TestDb) -> i32 {
    quote::create_tables(db).await;
    Quote::open(&["pen", "ink"]).save(&db.conn).await.unwrap().id
}

/// Returns a root that only its version protects. A save of a root from `read` would compare its rows first.
async fn load_and_unlock(db: &TestDb, id: i32) -> Quote {
    super::in_tx(db, async |tx: &Tx| Ok(Quote::load(tx, id).await?)).await.unwrap()
}

async fn skus(db: &TestDb) -> Vec<String> {
    db.texts("SELECT sku FROM quote_items ORDER BY id").await
}

/// Returns the hooks whose writes were committed since the last call, in alphabetical order.
async fn take_hook_calls(db: &TestDb) -> Vec<String> {
    let mut calls = db.texts("SELECT hook FROM hook_calls").await;
    db.run("DELETE FROM hook_calls").await;
    calls.sort();
    calls
}

#[databases(sqlite)]
async fn event_cannot_contain_a_key_that_is_not_generated_yet(db: TestDb) {
    let id = prepare(&db).await;
    for key in [i32::generated(), 0] {
        let mut quote = Quote::read(&db.conn, id).await.unwrap();
        quote.items.push(quote::new_item("paper"));
        quote.items[2].id = key;
        let item_ids = quote.items.iter().map(|item| item.id).collect();
        let result = quote.emit(quote::QuoteRevised { revision: 2, item_ids }).save(&db.conn).await;
        match key {
            0 => assert_error!(result, Err(SaveError::Invalid), "cannot save children", "`quote_items`"),
            _ => assert_error!(result, Err(SaveError::Invalid), "the placeholder", "`quote`"),
        }
    }
    assert_eq!((skus(&db).await.len(), db.log().await.len()), (2, 1));
}

#[databases(sqlite, postgres, mariadb)]
async fn deferred_events_and_saved_root_contain_generated_child_ids(db: TestDb) {
    quote::create_tables(&db).await;
    let mut quote = Quote::open(&["pen", "ink"]);
    quote.save(&db.conn).await.unwrap();
    assert_eq!(quote.stored_item_ids(), [1, 2]);
    quote.add("paper");
    quote.save(&db.conn).await.unwrap();
    assert_eq!((quote.items[2].id, quote.items[2].quote_id), (3, quote.id));
    let payloads: Vec<_> = db.log().await.into_iter().map(|event| event.payload).collect();
    assert_eq!(payloads, [json!({"revision": 1, "item_ids": [1, 2]}), json!({"revision": 2, "item_ids": [1, 2]})]);
}

#[databases(sqlite, postgres, mariadb)]
async fn load_reads_own_children_and_grandchildren(db: TestDb) {
    let id = prepare(&db).await;
    let empty = Quote::open(&[]).save(&db.conn).await.unwrap().id;
    let mut quote = Quote::read(&db.conn, id).await.unwrap();
    quote.items[1].remarks.push(remark::Model { id: i32::generated(), item_id: 0, body: "blue".into() });
    assert_eq!(quote.save(&db.conn).await.unwrap().revision, 2);

    let quote = Quote::read(&db.conn, id).await.unwrap();
    assert_eq!(quote.items.len(), 2);
    assert!(quote.items[0].remarks.is_empty());
    assert_eq!(quote.items[1].remarks[0].body, "blue");
    assert!(Quote::read(&db.conn, empty).await.unwrap().items.is_empty());
    assert!(matches!(Quote::read(&db.conn, 99).await, Err(LoadError::NotFound { .. })));
}

#[databases(sqlite, postgres, mariadb)]
async fn change_to_only_a_child_makes_other_copies_stale(db: TestDb) {
    let id = prepare(&db).await;
    let mut winner = load_and_unlock(&db, id).await;
    let stale = winner.clone();
    winner.items[0].sku = "pencil".into();
    assert_eq!(winner.save(&db.conn).await.unwrap().revision, 2);
    take_hook_calls(&db).await;

    for change in ["add", "edit", "remove", "delete"] {
        let mut quote = stale.clone();
        match change {
            "add" => quote.add("paper"),
            "edit" => quote.items[0].sku = "brush".into(),
            "remove" => quote.remove("ink"),
            _ => {}
        }
        let error = match change {
            "delete" => quote.delete(&db.conn).await.unwrap_err(),
            _ => quote.save(&db.conn).await.unwrap_err(),
        };
        assert!(matches!(error, SaveError::Conflict { .. }), "{change}: {error:?}");
    }
    assert_eq!(skus(&db).await, ["pencil", "ink"]);
    assert_eq!((db.rows("outbox_events").await, db.rows("hook_calls").await), (1, 0));

    winner.delete(&db.conn).await.unwrap();
    assert_eq!((db.rows("quotes").await, db.rows("quote_items").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_one_concurrent_save_of_a_version_succeeds(db: TestDb) {
    let id = prepare(&db).await;
    let mut first = load_and_unlock(&db, id).await;
    let mut second = first.clone();
    first.add("paper");
    second.add("glue");
    let other = db.connect().await;
    let outcomes = tokio::join!(first.save(&db.conn), second.save(&other));
    assert!(
        matches!(outcomes, (Ok(_), Err(SaveError::Conflict { .. })) | (Err(SaveError::Conflict { .. }), Ok(_))),
        "{outcomes:?}"
    );
    assert_eq!((db.rows("quote_items").await, db.rows("outbox_events").await), (3, 2));
}

#[databases(sqlite, postgres, mariadb)]
async fn removed_child_is_deleted_with_its_children(db: TestDb) {
    let id = prepare(&db).await;
    db.run("INSERT INTO quote_remarks (item_id, body) VALUES (1, 'red')").await;
    let mut quote = Quote::read(&db.conn, id).await.unwrap();
    quote.remove("pen");
    quote.save(&db.conn).await.unwrap();
    assert_eq!(quote.items.len(), 1);
    assert_eq!(skus(&db).await, ["ink"]);
    assert_eq!(db.rows("quote_remarks").await, 0);
    assert_eq!(db.log().await[1].payload, json!({"revision": 2, "item_ids": [2]}));

    quote.remove("ink");
    assert_eq!(quote.save(&db.conn).await.unwrap().revision, 3);
    assert_eq!(db.rows("quote_items").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hooks_run_once_per_written_row(db: TestDb) {
    const SAVE: [&str; 4] = ["item after_save", "item before_save", "quote after_save", "quote before_save"];
    quote::create_tables(&db).await;
    let mut quote = Quote::open(&["pen"]);
    quote.save(&db.conn).await.unwrap();
    assert_eq!(take_hook_calls(&db).await, SAVE);
    quote.add("ink");
    quote.save(&db.conn).await.unwrap();
    assert_eq!(take_hook_calls(&db).await, SAVE);
    quote.remove("pen");
    quote.save(&db.conn).await.unwrap();
    assert_eq!(take_hook_calls(&db).await, ["item before_delete", "quote after_save", "quote before_save"]);
    quote.delete(&db.conn).await.unwrap();
    assert_eq!(take_hook_calls(&db).await, ["item before_delete", "quote before_delete"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_can_be_saved_again_after_a_child_fails(db: TestDb) {
    let id = prepare(&db).await;
    let mut quote = Quote::read(&db.conn, id).await.unwrap();
    quote.items.push(quote::new_item("paper"));
    quote.add("pen");
    let placeholder = quote.items[2].id;
    let event_id = quote.pending()[0].event_id();
    let outcome = quote.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "the SKU is unique: {outcome:?}");
    assert_eq!(skus(&db).await, ["pen", "ink"]);
    assert_eq!(db.count("SELECT count(*) FROM quotes WHERE revision = 1").await, 1);
    assert_eq!(quote.items[2].id, placeholder, "the root must not keep an ID that was rolled back");

    quote.items[3].sku = "glue".into();
    let saved = quote.save(&db.conn).await.unwrap();
    assert_eq!((saved.events[0].event_id, saved.events[0].aggregate_sequence), (event_id, 2));
    assert_eq!(skus(&db).await, ["pen", "ink", "paper", "glue"]);
    assert_eq!(quote.items, Quote::read(&db.conn, id).await.unwrap().items);
    assert_eq!(db.log().await[1].payload, json!({"revision": 2, "item_ids": [1, 2]}));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollback_restores_children_and_spends_the_root(db: TestDb) {
    let id = prepare(&db).await;
    let escaped = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut quote = Quote::load(tx, id).await?;
        quote.remove("pen");
        quote.add("paper");
        quote.save(tx).await?;
        *escaped.lock().unwrap() = Some(quote);
        Err(Failed::OnPurpose)
    })
    .await;
    assert!(matches!(outcome, Err(Failed::OnPurpose)), "{outcome:?}");
    let mut quote: Quote = escaped.into_inner().unwrap().unwrap();
    assert_error!(quote.save(&db.conn).await, Err(SaveError::Refused), "was already saved");
    assert_eq!(skus(&db).await, ["pen", "ink"]);
    assert_eq!(db.rows("outbox_events").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn transact_retries_a_conflict_without_duplicating_children(db: TestDb) {
    let id = prepare(&db).await;
    let attempts = AtomicU32::new(0);
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut quote = Quote::read(tx, id).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            // SQLite has no concurrent writers, so the competing save runs in this transaction.
            let mut rival = quote.clone();
            rival.add("glue");
            rival.save(tx).await?;
        }
        quote.add("paper");
        quote.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(attempts.into_inner(), 2);
    assert_eq!(skus(&db).await, ["pen", "ink", "paper"]);
    assert_eq!(db.rows("outbox_events").await, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn locking_loads_see_each_others_children(db: TestDb) {
    fixtures::create_tables(&db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    let add_line = async |tx: &Tx| -> Result<(), Failed> {
        let mut cart = Cart::load(tx, CartId("c".into())).await?;
        let position = cart.lines.len();
        cart.add(&position.to_string());
        cart.save(tx).await?;
        Ok(())
    };
    let writers = (0..4).map(|_| transact(&db.conn, add_line));
    futures_util::future::try_join_all(writers).await.unwrap();
    assert_eq!(db.texts("SELECT sku FROM cart_lines ORDER BY id").await, ["0", "1", "2", "3"]);
}

/// On MySQL, the first plain read fixes the snapshot that later plain reads use.
#[databases(postgres, mariadb)]
async fn locking_load_sees_children_committed_after_the_first_read(db: TestDb) {
    fixtures::create_tables(&db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    let attempts = AtomicU32::new(0);
    let lines = transact_with(&db.conn, db.server_isolation(), async |tx: &Tx| -> Result<usize, Failed> {
        cart::line::Entity::find().all(tx).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            db.run("INSERT INTO cart_lines (cart_id, sku) VALUES ('c', 'pen')").await;
        }
        Ok(Cart::load(tx, CartId("c".into())).await?.lines.len())
    })
    .await;
    assert_eq!(lines.unwrap(), 1);
}

/// Generated entities have a relation for every foreign key, including those of other aggregates.
#[databases(sqlite, extended(postgres, mariadb))]
async fn delete_keeps_rows_of_unlisted_relations(db: TestDb) {
    db.create_table(bill::Entity).await;
    db.create_table(bill::line::Entity).await;
    db.create_table(bill::payment::Entity).await;
    db.run("INSERT INTO bills (id, revision) VALUES (1, 1)").await;
    db.run("INSERT INTO bill_lines (bill_id) VALUES (1)").await;
    db.run("INSERT INTO bill_payments (bill_id) VALUES (1)").await;
    let mut bill = Bill::read(&db.conn, 1).await.unwrap();
    let outcome = bill.delete(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "a payment references the bill: {outcome:?}");
    assert_eq!((db.rows("bill_lines").await, db.rows("bill_payments").await), (1, 1));

    db.run("DELETE FROM bill_payments").await;
    bill.delete(&db.conn).await.unwrap();
    assert_eq!((db.rows("bills").await, db.rows("bill_lines").await), (0, 0));
}

pub(super) fn new_stop(id: u128, town: &str, slots: &[i32]) -> Stop {
    Stop {
        row: stop::Model { id: Uuid::from_u128(id), route_id: 0, town: town.into() },
        parcels: slots.iter().map(|&slot| parcel::Model { stop_id: Uuid::nil(), slot }).collect(),
    }
}

/// Stores a route with one stop.
pub(super) async fn prepare_route(db: &TestDb) -> Route {
    route::create_tables(db).await;
    let mut route = Route::new(route::Model { id: 1, revision: 1 });
    route.stops.push(new_stop(1, "Ayr", &[]));
    route.save(&db.conn).await.unwrap();
    route
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn children_with_assigned_keys_can_be_added_to_a_stored_root(db: TestDb) {
    let mut route = prepare_route(&db).await;
    route.stops = vec![new_stop(2, "Cork", &[2]), new_stop(1, "Bath", &[1])];
    let saved = route.save(&db.conn).await.unwrap();
    let stops: Vec<_> = route.stops.iter().map(|stop| (stop.town.as_str(), stop.parcels[0].slot)).collect();
    assert_eq!((saved.revision, stops), (2, vec![("Bath", 1), ("Cork", 2)]));
    assert_eq!(db.rows("route_parcels").await, 2);

    route.stops[0] = new_stop(3, "Derry", &[]);
    route.save(&db.conn).await.unwrap();
    assert_eq!(db.texts("SELECT town FROM route_stops ORDER BY town").await, ["Cork", "Derry"]);
    assert_eq!(db.rows("route_parcels").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn writing_a_reparented_or_deleted_child_is_a_conflict(db: TestDb) {
    let mut route = prepare_route(&db).await;
    db.run("INSERT INTO routes (id, revision) VALUES (2, 1)").await;
    for (sql, towns) in [("UPDATE route_stops SET route_id = 2", vec!["Ayr"]), ("DELETE FROM route_stops", vec![])] {
        db.run(sql).await;
        for stops in [vec![new_stop(1, "Bath", &[]), new_stop(2, "Cork", &[])], vec![]] {
            route.stops = stops;
            let outcome = route.save(&db.conn).await;
            assert!(matches!(outcome, Err(SaveError::Conflict { .. })), "{sql}: {outcome:?}");
            assert_eq!(db.texts("SELECT town FROM route_stops").await, towns);
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn duplicate_key_and_changed_foreign_key_are_refused(db: TestDb) {
    let mut duplicated = prepare_route(&db).await;
    let mut reparented = duplicated.clone();
    duplicated.stops.push(new_stop(1, "Bath", &[]));
    reparented.stops[0].route_id = 2;
    for (mut route, problem) in [(duplicated, "same primary key"), (reparented, "foreign key was changed")] {
        let error = route.save(&db.conn).await.unwrap_err();
        assert_error!(error, SaveError::Invalid, "cannot save children", "`route_stops`");
        assert!(error.to_string().contains(problem), "{error}");
    }
    assert_eq!(db.count("SELECT count(*) FROM routes WHERE revision = 1").await, 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn deletes_and_updates_release_unique_values_before_inserts(db: TestDb) {
    let id = prepare(&db).await;
    db.run("INSERT INTO quote_remarks (item_id, body) VALUES (2, 'red')").await;
    let mut quote = Quote::read(&db.conn, id).await.unwrap();
    let ink = quote.items.pop().unwrap();
    quote.items[0].sku = "ink".into();
    quote.items[0].remarks = ink.remarks;
    quote.items.insert(0, quote::new_item("pen"));
    quote.save(&db.conn).await.unwrap();
    assert_eq!(skus(&db).await, ["ink", "pen"]);
    assert_eq!(quote.items[0].remarks, [remark::Model { id: 1, item_id: 1, body: "red".into() }]);
}

#[databases(sqlite, postgres, mariadb)]
async fn removing_a_child_keeps_unlisted_rows_and_later_siblings(db: TestDb) {
    let id = prepare(&db).await;
    db.run("CREATE TABLE picks (item_id integer, FOREIGN KEY (item_id) REFERENCES quote_items (id))").await;
    db.run("INSERT INTO picks VALUES (1)").await;
    let mut quote = load_and_unlock(&db, id).await;
    db.run("INSERT INTO quote_items (quote_id, sku) VALUES (1, 'glue')").await;
    quote.remove("pen");
    let outcome = quote.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "a pick references the item: {outcome:?}");
    assert_eq!(db.rows("picks").await, 1);

    db.run("DELETE FROM picks").await;
    quote.save(&db.conn).await.unwrap();
    assert_eq!(skus(&db).await, ["ink", "glue"]);
    assert_eq!(quote.stored_item_ids(), [2, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn grandchildren_are_loaded_for_more_parents_than_fit_one_query(db: TestDb) {
    let id = prepare(&db).await;
    let rows: Vec<_> = (0..1_000).map(|sku| format!("({id}, '{sku}')")).collect();
    db.run(&format!("INSERT INTO quote_items (quote_id, sku) VALUES {}", rows.join(", "))).await;
    db.run("INSERT INTO quote_remarks (item_id, body) SELECT id, sku FROM quote_items ORDER BY id DESC").await;
    let quote = Quote::read(&db.conn, id).await.unwrap();
    assert_eq!(quote.items.len(), 1_002);
    assert!(quote.items.iter().all(|item| item.remarks.len() == 1 && item.remarks[0].body == item.sku));
}

#[databases(postgres, mariadb)]
async fn clear_removes_children_committed_after_the_first_read(db: TestDb) {
    fixtures::create_tables(&db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    let attempts = AtomicU32::new(0);
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        cart::line::Entity::find().all(tx).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            db.run("INSERT INTO cart_lines (cart_id, sku) VALUES ('c', 'pen')").await;
        }
        let mut cart = Cart::load(tx, CartId("c".into())).await?;
        cart.lines.clear();
        cart.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.rows("cart_lines").await, 0);
}

pub mod album {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::guarded::Touched;

    #[aggregate(name = "album", events(Touched), version = revision)]
    #[derive(Clone, Debug)]
    pub struct Album {
        row: Model,
        #[children]
        pub genres: Vec<super::album_genre::Model>,
        #[children]
        pub cover: Option<super::cover::Model>,
    }

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "albums")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub artist: i32,
        #[sea_orm(primary_key, auto_increment = false)]
        pub number: i32,
        pub revision: i32,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod genre {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "genres")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod album_genre {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "album_genres")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub artist: i32,
        #[sea_orm(primary_key, auto_increment = false)]
        pub album_number: i32,
        #[sea_orm(primary_key, auto_increment = false)]
        pub genre_id: i32,
        #[sea_orm(belongs_to, from = "(artist, album_number)", to = "(artist, number)")]
        pub album: BelongsTo<super::album::Entity>,
        #[sea_orm(belongs_to, from = "genre_id", to = "id")]
        pub genre: BelongsTo<super::genre::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod cover {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "covers")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i32,
        pub artist: i32,
        pub album_number: i32,
        #[sea_orm(belongs_to, from = "(artist, album_number)", to = "(artist, number)")]
        pub album: BelongsTo<super::album::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

/// Stores two albums, each with a cover and two genres, and loads them together.
async fn prepare_albums(db: &TestDb) -> Vec<album::Album> {
    db.create_table(album::Entity).await;
    db.create_table(genre::Entity).await;
    db.create_table(album_genre::Entity).await;
    db.create_table(cover::Entity).await;
    db.run("INSERT INTO genres VALUES (1), (2)").await;
    for number in [1, 2] {
        let mut album = album::Album::new(album::Model { artist: 7, number, revision: 1 });
        album.genres.extend([1, 2].map(|genre_id| album_genre::Model { artist: 0, album_number: 0, genre_id }));
        album.cover = Some(cover::Model { id: i32::generated(), artist: 0, album_number: 0 });
        album.save(&db.conn).await.unwrap();
    }
    album::Album::read_all(&db.conn, album::Entity::find()).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn many_to_many_removes_only_the_link(db: TestDb) {
    let mut album = prepare_albums(&db).await.remove(1);
    album.genres.remove(0);
    album.save(&db.conn).await.unwrap();
    assert_eq!(album.genres, [album_genre::Model { artist: 7, album_number: 2, genre_id: 2 }]);
    assert_eq!((db.rows("album_genres").await, db.rows("genres").await), (3, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn optional_child_holds_at_most_one_row(db: TestDb) {
    let mut album = prepare_albums(&db).await.remove(0);
    album.cover = Some(cover::Model { id: i32::generated(), artist: 0, album_number: 0 });
    album.save(&db.conn).await.unwrap();
    assert_eq!(album.cover.take(), Some(cover::Model { id: 3, artist: 7, album_number: 1 }));
    album.save(&db.conn).await.unwrap();
    assert_eq!(db.rows("covers").await, 1);

    db.run("INSERT INTO covers (artist, album_number) VALUES (7, 2)").await;
    let outcome = album::Album::read(&db.conn, (7, 2)).await;
    assert_error!(outcome, Err(LoadError::Invalid), "cannot load children", "`covers`");
}

/// Relations that cannot hold children. Each parent type stands for one mistake.
mod unsupported {
    use outbox_runtime::__private::{ChildOf, Children};
    use sea_orm::{Condition, EntityTrait as _, Related, RelationDef};

    use super::{album, album_genre, bill, genre, route};

    impl Related<album::Entity> for genre::Entity {
        fn to() -> RelationDef {
            <album_genre::Entity as Related<album::Entity>>::to()
        }
        fn via() -> Option<RelationDef> {
            Some(Self::has_many(album_genre::Entity).into())
        }
    }

    impl Related<album_genre::Entity> for genre::Entity {
        fn to() -> RelationDef {
            Self::has_many(album_genre::Entity).into()
        }
    }

    impl Related<bill::Entity> for genre::Entity {
        fn to() -> RelationDef {
            let relation = Self::belongs_to(bill::Entity).from(genre::Column::Id).to(bill::Column::Id);
            relation.on_condition(|_, _| Condition::any()).into()
        }
    }

    impl Related<Self> for genre::Entity {
        fn to() -> RelationDef {
            Self::belongs_to(Self).from(genre::Column::Id).to(genre::Column::Id).into()
        }
    }

    impl Related<route::Entity> for genre::Entity {
        fn to() -> RelationDef {
            Self::belongs_to(route::Entity).from(genre::Column::Id).to(route::Column::Revision).into()
        }
    }

    fn assert_refused<P>(problem: &str)
    where
        Vec<genre::Model>: Children<P>,
        genre::Model: ChildOf<P>,
    {
        let error =
            <Vec<genre::Model> as Children<P>>::table(<genre::Model as ChildOf<P>>::relation(), None, &[]).unwrap_err();
        assert!(format!("{error:?}").contains(problem), "{error:?}");
    }

    #[test]
    fn relations_other_than_a_plain_foreign_key_are_refused() {
        assert_refused::<album::Model>("list the junction entity");
        assert_refused::<album_genre::Model>("foreign key is in the parent");
        assert_refused::<bill::Model>("on_condition");
        assert_refused::<genre::Model>("to itself");
        assert_refused::<route::Model>("primary key");
    }
}
