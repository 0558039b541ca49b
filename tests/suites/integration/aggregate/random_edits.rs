//! Randomized test: after any edits to a root and its children, the root, the result of `save` and a fresh load agree.
//!
//! A save reads its children back, so a lost edit would not break that agreement. Each round therefore also compares
//! the contents with those from before the save.

use std::env;

use outbox_runtime::{aggregate::SaveError, prelude::*, testing::loaded};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        cart::{Cart, CartId, line},
    },
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use sea_orm::{EntityTrait as _, QueryOrder as _};

use crate::aggregate::fixtures::{
    board::{self, Board, card, list, new_card, new_list},
    quote::{self, Quote, remark},
};

/// Returns the generator and the number of saves.
#[allow(clippy::print_stderr, reason = "the seed is needed to reproduce a failure")]
pub(super) fn plan() -> (StdRng, usize) {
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
    sorted(quote.items.iter().map(|item| (item.sku.clone(), bodies(&item.remarks))))
}

fn in_key_order(mut items: Vec<quote::Item>) -> Vec<quote::Item> {
    items.sort_by_key(|item| item.id);
    items.iter_mut().for_each(|item| item.remarks.sort_by_key(|remark| remark.id));
    items
}

async fn load_cart(db: &TestDb, id: &str) -> Cart {
    let work = async |tx: &Tx| Ok::<_, SaveError>(Cart::load(tx, CartId(id.into())).await?);
    transact(&db.conn, work).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn unversioned_root_agrees_with_its_rows(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (mut rng, rounds) = plan();
    let mut carts = [Cart::open("a", "ada"), Cart::open("b", "bob")];
    for round in 0..rounds {
        let cart = &mut carts[round % 2];
        let new = |sku| line::Model { id: i32::generated(), cart_id: CartId(String::new()), sku };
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
    let mut quote = Quote::open(&["tea", "jam"]);
    quote.save(&db.conn).await.unwrap();
    for round in 0..rounds {
        let new = |sku: String| quote::new_item(&sku);
        let before = quote.items.clone();
        edit(&mut quote.items, &mut rng, new, |item| &mut item.row.sku);
        for item in quote.items.iter_mut().take(3) {
            let new = |body| remark::Model { id: i32::generated(), item_id: 0, body };
            edit(&mut item.remarks, &mut rng, new, |remark| &mut remark.body);
        }
        let expected =
            (quote.revision + i32::from(in_key_order(quote.items.clone()) != before), quote_contents(&quote));
        let kept = sorted(quote.items.iter().filter(|item| item.id > 0).map(|item| (item.id, item.sku.clone())));
        let saved = quote.save(&db.conn).await.unwrap();
        let fresh = Quote::read(&db.conn, quote.id).await.unwrap();
        assert_eq!((fresh.revision, quote_contents(&fresh)), expected, "round {round}");
        assert_eq!((&*fresh, &fresh.items), (&*quote, &quote.items), "round {round}");
        assert_eq!(saved.model, *fresh, "round {round}");
        for (id, sku) in kept {
            assert!(fresh.items.iter().any(|item| item.id == id && item.sku == sku), "round {round}: item {id}");
        }
        let remarks: usize = fresh.items.iter().map(|item| item.remarks.len()).sum();
        assert_eq!(db.rows("quote_remarks").await, i64::try_from(remarks).unwrap(), "round {round}");
        if rng.random() {
            quote = fresh;
        }
    }
}

/// A list or a card in the reference model of a board, which uses no code of the library.
#[derive(Clone, Debug, Default, PartialEq)]
struct Entry {
    /// `None` until it is stored.
    id: Option<i64>,
    name: String,
    colour: String,
    cards: Vec<Entry>,
}

/// Makes the same edit to the board and to its reference model.
fn edit_board(board: &mut Board, model: &mut Vec<Entry>, rng: &mut StdRng) {
    let name = (rng.random::<u16>() >> rng.random_range(0..12_u32)).to_string();
    let from = rng.random_range(0..model.len().max(1));
    let to = rng.random_range(0..model.len().max(1));
    let cards = model.get(from).map_or(0, |list| list.cards.len());
    let index = rng.random_range(0..cards.max(1));
    match if model.is_empty() { 0 } else { rng.random_range(0..if cards == 0 { 13 } else { 24 }) } {
        0 | 1 if model.len() < 5 => {
            let at = rng.random_range(0..=model.len());
            board.lists.insert(at, new_list(&name));
            board.lists[at].ordinal = rng.random_range(0..8);
            model.insert(at, Entry { name, ..Entry::default() });
        }
        0..3 => {
            let list = board.lists.remove(from);
            let entry = model.remove(from);
            if to < model.len() && rng.random() {
                board.lists[to].cards.extend(list.cards);
                model[to].cards.extend(entry.cards);
            }
        }
        3 => {
            board.lists[from].row = new_list(&name).row;
            model[from].id = None;
            model[from].name = name;
        }
        4 | 5 => {
            board.lists.swap(from, to);
            model.swap(from, to);
        }
        6..13 => {
            let at = rng.random_range(0..=cards);
            let ordinal = rng.random::<bool>().then(|| rng.random_range(0..8));
            board.lists[from].cards.insert(at, card::Model { ordinal, ..new_card(&name) });
            model[from].cards.insert(at, Entry { name, colour: "white".into(), ..Entry::default() });
        }
        13..18 => {
            let card = board.lists[from].cards.remove(index);
            let entry = model[from].cards.remove(index);
            let at = rng.random_range(0..=model[to].cards.len());
            board.lists[to].cards.insert(at, card);
            model[to].cards.insert(at, entry);
        }
        18 | 19 => {
            board.lists[from].cards.shuffle(&mut rng.clone());
            model[from].cards.shuffle(rng);
        }
        20 => {
            board.lists[from].cards[index].title.clone_from(&name);
            model[from].cards[index].name = name;
        }
        // The database owns the colour of a new card.
        21 if model[from].cards[index].id.is_none() => {}
        21 => {
            board.lists[from].cards[index].colour.clone_from(&name);
            model[from].cards[index].colour = name;
        }
        _ => {
            board.lists[from].cards.remove(index);
            model[from].cards.remove(index);
        }
    }
}

/// Reads the tables without a root.
async fn read_entries(db: &TestDb) -> Vec<Entry> {
    let lists = list::Entity::find().order_by_asc(list::Column::Ordinal).all(&db.conn).await.unwrap();
    let mut entries: Vec<_> =
        lists.into_iter().map(|list| Entry { id: Some(list.id), name: list.name, ..Entry::default() }).collect();
    for card in card::Entity::find().order_by_asc(card::Column::Ordinal).all(&db.conn).await.unwrap() {
        assert_eq!(card.title_length, i32::try_from(card.title.len()).ok());
        assert!(card.ordinal.is_some() && card.last_update.timestamp() > 0, "{card:?}");
        let list = entries.iter_mut().find(|list| list.id == Some(card.list_id)).unwrap();
        list.cards.push(Entry { id: Some(card.id), name: card.title, colour: card.colour, cards: Vec::new() });
    }
    entries
}

fn adopt_new_keys(model: &mut [Entry], stored: &[Entry]) {
    for (entry, stored) in model.iter_mut().zip(stored) {
        entry.id = entry.id.or(stored.id);
        adopt_new_keys(&mut entry.cards, &stored.cards);
    }
}

fn positions(board: &Board) -> Vec<(i32, Vec<Option<i32>>)> {
    board.lists.iter().map(|list| (list.ordinal, list.cards.iter().map(|card| card.ordinal).collect())).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn order_reparenting_and_defaults_agree_with_a_reference_model(db: TestDb) {
    let (mut rng, rounds) = plan();
    let mut board = board::prepare(&db, "A:stu B:vwx C:yz").await;
    let mut model = read_entries(&db).await;
    for round in 0..rounds {
        let before = model.clone();
        for _ in 0..rng.random_range(0..10) {
            edit_board(&mut board, &mut model, &mut rng);
        }
        let revision = board.revision + i32::from(model != before);
        let kept = model.iter().flat_map(|list| &list.cards).filter(|card| card.id.is_some()).count();
        let simulated = loaded(board.clone()).unwrap();
        board.save(&db.conn).await.unwrap_or_else(|error| panic!("round {round}: {error:?}"));

        let stored = read_entries(&db).await;
        adopt_new_keys(&mut model, &stored);
        assert_eq!((&stored, board.revision), (&model, revision), "round {round}");
        assert_eq!(db.rows("comments").await, i64::try_from(kept).unwrap(), "round {round}");
        assert_eq!((simulated.layout(), positions(&simulated)), (board.layout(), positions(&board)), "round {round}");
        let fresh = Board::read(&db.conn, board.id).await.unwrap();
        assert_eq!((&*fresh, &fresh.lists), (&*board, &board.lists), "round {round}");

        db.run("INSERT INTO comments SELECT id FROM board_cards EXCEPT SELECT card_id FROM comments").await;
        if rng.random() {
            board = fresh;
        }
    }
}
