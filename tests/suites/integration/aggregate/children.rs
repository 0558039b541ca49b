//! Loading, versioning and saving `nested` roots with their child rows.

use std::{
    marker::PhantomData,
    sync::atomic::{AtomicU32, Ordering},
};

use outbox_runtime::{
    aggregate::{LoadError, SaveError},
    prelude::*,
};
use sea_orm::{EntityTrait as _, Set};
use serde_json::json;

use crate::{
    fixtures::{
        self,
        bill::{self, Bill},
        cart::{self, Cart, CartId},
        quote::{self, Quote, remark},
        route::{self, Route, depot, parcel, stop, trip},
    },
    support::{Failed, TestDb},
};

/// Stores a quote with the items `pen` and `ink`, and returns its ID.
async fn prepare(db: &TestDb) -> i32 {
    quote::create_tables(db).await;
    Quote::draft(&["pen", "ink"]).save(&db.conn).await.unwrap().id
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

#[databases(sqlite, postgres, mariadb)]
async fn events_and_result_contain_generated_child_ids(db: TestDb) {
    quote::create_tables(&db).await;
    let mut quote = Quote::draft(&["pen", "ink"]);
    let inserted = quote.save(&db.conn).await.unwrap();
    assert_eq!(inserted.items.iter().map(|item| item.id).collect::<Vec<_>>(), [1, 2]);
    quote.add("paper");
    let updated = quote.save(&db.conn).await.unwrap();
    assert_eq!((updated.items[2].id, updated.items[2].quote_id), (3, inserted.id));
    let payloads: Vec<_> = db.log().await.into_iter().map(|event| event.payload).collect();
    assert_eq!(payloads, [json!({"revision": 1, "item_ids": [1, 2]}), json!({"revision": 2, "item_ids": [1, 2, 3]})]);
}

#[databases(sqlite, postgres, mariadb)]
async fn load_reads_own_children_and_grandchildren(db: TestDb) {
    let id = prepare(&db).await;
    let empty = Quote::draft(&[]).save(&db.conn).await.unwrap().id;
    let mut quote = Quote::load(&db.conn, id).await.unwrap();
    quote.items[1].remarks.push(remark::ActiveModel::builder().set_body("blue"));
    assert_eq!(quote.save(&db.conn).await.unwrap().revision, 2);

    let quote = Quote::load(&db.conn, id).await.unwrap();
    assert_eq!(quote.items.as_slice().len(), 2);
    assert!(quote.items[0].remarks.as_slice().is_empty());
    assert_eq!(quote.items[1].remarks[0].body.as_ref().as_str(), "blue");
    assert!(Quote::load(&db.conn, empty).await.unwrap().items.as_slice().is_empty());
    assert!(matches!(Quote::load(&db.conn, 99).await, Err(LoadError::NotFound { .. })));
}

#[databases(sqlite, postgres, mariadb)]
async fn change_to_only_a_child_makes_other_copies_stale(db: TestDb) {
    let id = prepare(&db).await;
    let mut winner = Quote::load(&db.conn, id).await.unwrap();
    let stale = winner.clone();
    winner.items[0].sku = Set("pencil".to_owned());
    assert_eq!(winner.save(&db.conn).await.unwrap().revision, 2);
    take_hook_calls(&db).await;

    for change in ["add", "edit", "remove", "delete"] {
        let mut quote = stale.clone();
        match change {
            "add" => quote.add("paper"),
            "edit" => quote.items[0].sku = Set("brush".to_owned()),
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
    let mut first = Quote::load(&db.conn, id).await.unwrap();
    let mut second = first.clone();
    first.add("paper");
    second.add("glue");
    let other = db.connect().await;
    let outcomes = tokio::join!(Box::pin(first.save(&db.conn)), Box::pin(second.save(&other)));
    assert!(
        matches!(outcomes, (Ok(_), Err(SaveError::Conflict { .. })) | (Err(SaveError::Conflict { .. }), Ok(_))),
        "{outcomes:?}"
    );
    assert_eq!((db.rows("quote_items").await, db.rows("outbox_events").await), (3, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_child_is_deleted_with_its_children(db: TestDb) {
    let id = prepare(&db).await;
    db.run("INSERT INTO quote_remarks (item_id, body) VALUES (1, 'red')").await;
    let mut quote = Quote::load(&db.conn, id).await.unwrap();
    quote.remove("pen");
    assert_eq!(quote.save(&db.conn).await.unwrap().items.len(), 1);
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
    let mut quote = Quote::draft(&["pen"]);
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
    let mut quote = Quote::load(&db.conn, id).await.unwrap();
    quote.items.push(quote::item::ActiveModel::builder().set_sku("paper"));
    quote.add("pen");
    let event_id = quote.pending()[0].event_id();
    let outcome = quote.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "the SKU is unique: {outcome:?}");
    assert_eq!(skus(&db).await, ["pen", "ink"]);
    assert_eq!(db.count("SELECT count(*) FROM quotes WHERE revision = 1").await, 1);
    assert!(quote.items[2].id.is_not_set(), "the root must not keep an ID that was rolled back");

    quote.items[3].sku = Set("glue".to_owned());
    let saved = quote.save(&db.conn).await.unwrap();
    assert_eq!((saved.events[0].event_id, saved.events[0].aggregate_sequence), (event_id, 2));
    assert_eq!(skus(&db).await, ["pen", "ink", "paper", "glue"]);
    let ids: Vec<i32> = saved.items.iter().map(|item| item.id).collect();
    assert_eq!(db.log().await[1].payload, json!({"revision": 2, "item_ids": ids}));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollback_restores_children_and_spends_the_root(db: TestDb) {
    let id = prepare(&db).await;
    let escaped = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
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
    assert!(matches!(quote.save(&db.conn).await, Err(SaveError::Spent { .. })));
    assert_eq!(skus(&db).await, ["pen", "ink"]);
    assert_eq!(db.rows("outbox_events").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn transact_retries_a_conflict_without_duplicating_children(db: TestDb) {
    let id = prepare(&db).await;
    let attempts = AtomicU32::new(0);
    transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
        let mut quote = Quote::load(tx, id).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            // SQLite has no concurrent writers, so the competing save runs in this transaction.
            quote.clone().save(tx).await?;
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
        let position = cart.lines.as_slice().len();
        cart.add(&position.to_string());
        cart.save(tx).await?;
        Ok(())
    };
    let writers = (0..4).map(|_| transact(&db.conn, TxPolicy::default(), add_line));
    futures_util::future::try_join_all(writers).await.unwrap();
    assert_eq!(db.texts("SELECT sku FROM cart_lines ORDER BY id").await, ["0", "1", "2", "3"]);
}

/// On MySQL, the first plain read fixes the snapshot that later plain reads use.
#[databases(postgres, mariadb)]
async fn locking_load_sees_children_committed_after_the_first_read(db: TestDb) {
    fixtures::create_tables(&db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    let attempts = AtomicU32::new(0);
    let lines = transact(&db.conn, db.server_isolation(), async |tx: &Tx| -> Result<usize, Failed> {
        cart::line::Entity::find().all(tx).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            db.run("INSERT INTO cart_lines (cart_id, sku) VALUES ('c', 'pen')").await;
        }
        Ok(Cart::load(tx, CartId("c".into())).await?.lines.as_slice().len())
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
    let mut bill = Bill::load(&db.conn, 1).await.unwrap();
    let outcome = bill.delete(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "a payment references the bill: {outcome:?}");
    assert_eq!((db.rows("bill_lines").await, db.rows("bill_payments").await), (1, 1));

    db.run("DELETE FROM bill_payments").await;
    bill.delete(&db.conn).await.unwrap();
    assert_eq!((db.rows("bills").await, db.rows("bill_lines").await), (0, 0));
}

fn new_stop(id: u128, town: &str) -> stop::ActiveModelEx {
    stop::ActiveModel::builder().set_id(uuid::Uuid::from_u128(id)).set_town(town)
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn children_with_assigned_keys_can_be_added_to_a_stored_root(db: TestDb) {
    route::create_tables(&db).await;
    let mut route = Route::new(route::ActiveModel::builder().add_stop(new_stop(1, "Ayr")));
    route.save(&db.conn).await.unwrap();
    route.stops[0].town = Set("Bath".to_owned());
    route.stops[0].parcels.push(parcel::ActiveModel::builder().set_slot(1));
    route.stops.as_mut_vec().insert(0, new_stop(2, "Cork").add_parcel(parcel::ActiveModel::builder().set_slot(2)));
    let saved = route.save(&db.conn).await.unwrap();
    let stops: Vec<_> = saved.stops.iter().map(|stop| (stop.town.as_str(), stop.parcels[0].slot)).collect();
    assert_eq!((saved.revision, stops), (2, vec![("Cork", 2), ("Bath", 1)]));
    assert_eq!(db.rows("route_parcels").await, 2);

    let kept = route.stops[0].clone();
    route.stops.replace_all([kept, new_stop(3, "Derry")]);
    route.save(&db.conn).await.unwrap();
    assert_eq!(db.texts("SELECT town FROM route_stops ORDER BY town").await, ["Cork", "Derry"]);
    assert_eq!(db.rows("route_parcels").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn update_of_a_deleted_child_does_not_insert_it(db: TestDb) {
    route::create_tables(&db).await;
    let mut route = Route::new(route::ActiveModel::builder().add_stop(new_stop(1, "Ayr")));
    route.save(&db.conn).await.unwrap();
    db.run("DELETE FROM route_stops").await;
    route.stops[0].town = Set("Bath".to_owned());
    route.stops.push(new_stop(2, "Cork"));
    let outcome = route.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::Db { .. })), "{outcome:?}");
    assert_eq!(db.rows("route_stops").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relation_that_sea_orm_skips_fails_the_save(db: TestDb) {
    db.create_table(depot::Entity).await;
    db.create_table(trip::Entity).await;
    let mut depot = depot::Depot::new(depot::ActiveModel::builder().set_id(1));
    depot.departures.push(trip::ActiveModel::builder().set_destination_id(1));
    let error = depot.save(&db.conn).await.unwrap_err();
    assert!(error.to_string().contains("SeaORM does not save `departures`"), "{error}");
    assert_eq!(db.rows("depots").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unlisted_relation_that_sea_orm_skips_fails_the_save(db: TestDb) {
    db.create_table(depot::Entity).await;
    db.create_table(trip::Entity).await;
    let mut depot = depot::Depot::new(depot::ActiveModel::builder().set_id(1));
    depot.arrivals.push(trip::ActiveModel::builder().set_origin_id(1));
    let outcome = depot.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::UnsupportedRelation { .. })), "{outcome:?}");
    assert_eq!(db.rows("depots").await, 0);

    depot.arrivals.replace_all(Vec::<trip::ActiveModelEx>::new());
    let outcome = depot.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::UnsupportedRelation { .. })), "{outcome:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn children_that_were_not_loaded_cannot_be_replaced(db: TestDb) {
    let id = prepare(&db).await;
    let model = quote::Entity::find_by_id(id).one(&db.conn).await.unwrap().unwrap();
    let mut quote = Quote::from(model.into_ex());
    quote.add("paper");
    quote.save(&db.conn).await.unwrap();
    quote.remove("pen");
    let error = quote.save(&db.conn).await.unwrap_err();
    assert!(error.to_string().contains("cannot replace `items`"), "{error}");
    assert_eq!(skus(&db).await, ["pen", "ink", "paper"]);
}

#[databases(postgres, mariadb)]
async fn replace_removes_children_committed_after_the_first_read(db: TestDb) {
    fixtures::create_tables(&db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    let attempts = AtomicU32::new(0);
    transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
        cart::line::Entity::find().all(tx).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            db.run("INSERT INTO cart_lines (cart_id, sku) VALUES ('c', 'pen')").await;
        }
        let mut cart = Cart::load(tx, CartId("c".into())).await?;
        cart.lines.replace_all([]);
        cart.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.rows("cart_lines").await, 0);
}

/// A root without its children looks empty, so removing one child with `replace_all` would delete them all.
#[test]
fn root_with_listed_children_does_not_convert_from_a_childless_model() {
    struct Source<M>(PhantomData<M>);
    impl<M: Into<Quote>> Source<M> {
        fn converts() -> bool {
            true
        }
    }
    trait Fallback {
        fn converts() -> bool {
            false
        }
    }
    impl<M> Fallback for Source<M> {}

    assert!(Source::<quote::ModelEx>::converts());
    assert!(!Source::<quote::Model>::converts());
}
