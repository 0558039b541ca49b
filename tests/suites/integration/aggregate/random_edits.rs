//! Randomized test: after any edits to a root and its children, the root, the result of `save` and a fresh load agree.
//!
//! A save reads its children back, so a lost edit would not break that agreement. Each round therefore also compares
//! the contents with those from before the save.

use std::env;

use outbox_runtime::{aggregate::SaveError, prelude::*};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::{
    fixtures,
    fixtures::{
        cart::{Cart, CartId, line},
        quote::{self, Quote, item, remark},
    },
    support::TestDb,
};

/// Returns the generator and the number of saves.
#[allow(clippy::print_stderr, reason = "the seed is needed to reproduce a failure")]
fn plan() -> (StdRng, usize) {
    let seed = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    eprintln!("OUTBOX_TEST_SEED={seed}");
    (StdRng::seed_from_u64(seed), if env::var_os("OUTBOX_TEST_FULL").is_some() { 500 } else { 40 })
}

fn text(rng: &mut StdRng) -> String {
    rng.random::<u64>().to_string()
}

/// Makes up to four edits. `new` creates a child, and `field` selects the column to change.
fn edit<T>(children: &mut Vec<T>, rng: &mut StdRng, new: fn(String) -> T, field: fn(&mut T) -> &mut String) {
    for _ in 0..rng.random_range(0..5) {
        let index = rng.random_range(0..children.len().max(1));
        match if children.is_empty() { 0 } else { rng.random_range(0..20) } {
            0..8 => children.insert(index, new(text(rng))),
            8..12 => *field(&mut children[index]) = text(rng),
            12..15 => drop(children.remove(index)),
            // A new child takes over the unique value of a removed one.
            15..17 => children[index] = new(field(&mut children[index]).clone()),
            17..19 => children.shuffle(rng),
            _ => children.clear(),
        }
    }
}

fn sorted<T: Ord>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut values: Vec<_> = values.collect();
    values.sort();
    values
}

fn cart_contents(cart: &Cart) -> (String, Vec<String>) {
    (cart.owner.clone(), sorted(cart.lines.iter().map(|line| line.sku.clone())))
}

fn quote_contents(quote: &Quote) -> Vec<(String, Vec<String>)> {
    let bodies = |remarks: &[remark::Model]| sorted(remarks.iter().map(|remark| remark.body.clone()));
    sorted(quote.items.iter().map(|item| (item.sku.clone(), bodies(&item.children))))
}

async fn load_cart(db: &TestDb, id: &str) -> Cart {
    let work = async |tx: &Tx| Ok::<_, SaveError>(Cart::load(tx, CartId(id.into())).await?);
    Box::pin(transact(&db.conn, TxPolicy::default(), work)).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn unversioned_root_agrees_with_its_rows(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (mut rng, rounds) = plan();
    let mut carts = [Cart::open("a", "ada"), Cart::open("b", "bob")];
    for round in 0..rounds {
        let cart = &mut carts[round % 2];
        let new = |sku| line::Model { id: i32::GENERATED, cart_id: CartId(String::new()), sku };
        edit(&mut cart.lines, &mut rng, new, |line| &mut line.sku);
        if rng.random() {
            cart.owner = text(&mut rng);
        }
        let expected = cart_contents(cart);
        if round >= 2 && rng.random() {
            let copy_edits = |locked: &mut Cart| {
                locked.owner.clone_from(&cart.owner);
                locked.lines.clone_from(&cart.lines);
            };
            let saved = Cart::modify(&db.conn, cart.id.clone(), copy_edits).await.unwrap();
            *cart = saved.into_inner();
        } else {
            let saved = cart.save(&db.conn).await.unwrap();
            assert_eq!(saved.model, **cart, "round {round}");
        }
        let fresh = load_cart(&db, &cart.id.0).await;
        assert_eq!(cart_contents(&fresh), expected, "round {round}");
        assert_eq!((&*fresh, &fresh.lines), (&**cart, &cart.lines), "round {round}");
        let lines = carts[0].lines.len() + carts[1].lines.len();
        assert_eq!(db.rows("cart_lines").await, i64::try_from(lines).unwrap(), "round {round}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn versioned_root_with_grandchildren_agrees_with_its_rows(db: TestDb) {
    quote::create_tables(&db).await;
    let (mut rng, rounds) = plan();
    let mut quote = Quote::draft(&["tea", "jam"]).save(&db.conn).await.unwrap().into_inner();
    for round in 0..rounds {
        let new =
            |sku| WithChildren { model: item::Model { id: i32::GENERATED, quote_id: 0, sku }, children: Vec::new() };
        let before = quote.items.clone();
        edit(&mut quote.items, &mut rng, new, |item| &mut item.model.sku);
        for item in quote.items.iter_mut().take(3) {
            let new = |body| remark::Model { id: i32::GENERATED, item_id: 0, body };
            edit(&mut item.children, &mut rng, new, |remark| &mut remark.body);
        }
        let expected = (quote.revision + i32::from(quote.items != before), quote_contents(&quote));
        let kept =
            sorted(quote.items.iter().filter(|item| item.id != i32::GENERATED).map(|item| (item.id, item.sku.clone())));
        let saved = quote.save(&db.conn).await.unwrap();
        let fresh = Quote::read(&db.conn, quote.id).await.unwrap();
        assert_eq!((fresh.revision, quote_contents(&fresh)), expected, "round {round}");
        assert_eq!((&*fresh, &fresh.items), (&*quote, &quote.items), "round {round}");
        assert_eq!(saved.model, *fresh, "round {round}");
        for (id, sku) in kept {
            assert!(fresh.items.iter().any(|item| item.id == id && item.sku == sku), "round {round}: item {id}");
        }
        let remarks: usize = fresh.items.iter().map(|item| item.children.len()).sum();
        assert_eq!(db.rows("quote_remarks").await, i64::try_from(remarks).unwrap(), "round {round}");
        if rng.random() {
            quote = fresh;
        }
    }
}
