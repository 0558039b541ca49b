//! Keys, defaults and computed columns that the database supplies, and their placeholders.

use chrono::{DateTime, TimeDelta, Utc};
use outbox_runtime::{
    aggregate::SaveError,
    assert_emitted,
    prelude::*,
    testing::{loaded, preview},
};
use outbox_test_support::{TestDb, assert_error};
use sea_orm::prelude::Decimal;
use serde_json::json;
use uuid::Uuid;

use super::children::{new_stop, prepare_route};
use crate::aggregate::fixtures::board::{self, Board, Noted, prepare};

fn number(value: i64) -> Noted {
    Noted { numbers: vec![value], ..Noted::default() }
}

fn text(text: String) -> Noted {
    Noted { text, ..Noted::default() }
}

async fn events(db: &TestDb) -> Vec<Noted> {
    db.log().await.into_iter().map(|event| serde_json::from_value(event.payload).unwrap()).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn listed_columns_are_read_back_and_later_assignments_are_written(db: TestDb) {
    let mut board = prepare(&db, "A:x").await;
    assert!(board.created_at.timestamp() > 0);
    assert_eq!((board.id, board.quota), (1, 5));
    let card = &mut board.lists[0].cards[0];
    assert!(card.last_update.timestamp() > 0);
    assert_eq!((card.colour.as_str(), card.title_length), ("white", Some(1)));

    let time = DateTime::from_timestamp(1_000_000_000, 0).unwrap();
    card.last_update = time;
    card.colour.clear();
    card.title = "long".into();
    board.quota = 0;
    board.assert_saves_as(&db, "A:long").await;
    let card = &board.lists[0].cards[0];
    assert_eq!((board.quota, card.last_update, card.colour.as_str(), card.title_length), (0, time, "", Some(4)));
}

#[databases(sqlite, postgres, mariadb)]
async fn supplied_value_of_a_generated_column_fails_the_insert(db: TestDb) {
    board::create_tables(&db).await;
    let cases: [(&str, fn(&mut Board)); 8] = [
        ("boards.quota", |board| *board = Board::new(board::Model { quota: 0, ..board::new_row() })),
        ("board_cards.colour", |board| board.lists[0].cards[1].colour.clear()),
        ("board_cards.title_length", |board| board.lists[0].cards[1].title_length = None),
        ("boards.quota", |board| board.quota = 9),
        ("boards.created_at", |board| board.created_at = Utc::now()),
        ("boards.created_at", |board| board.created_at = DateTime::UNIX_EPOCH),
        ("board_cards.colour", |board| board.lists[0].cards[1].colour = "red".into()),
        ("boards.quota", |board| {
            *board = Board::new(board::Model { quota: 1, ..board::new_row() });
            board.quota -= 1;
        }),
    ];
    for (column, supply) in cases {
        let mut board = Board::open("A:xy");
        supply(&mut board);
        for error in [board.save(&db.conn).await.expect_err(column), preview(board.clone()).expect_err(column)] {
            assert!(error.to_string().contains(column) && error.to_string().contains("`append`"), "{error}");
        }
        // A stored row can have any value.
        drop(loaded(board).expect(column));
    }
    assert_eq!(db.stored("boards").await, [0; 4]);
}

/// Its cards have an ordinary timestamp.
#[aggregate(name = "diary", events(Noted), generated(id, created_at))]
struct Diary {
    row: board::Model,
    #[children]
    pages: Vec<DiaryPage>,
}

#[derive(Child)]
struct DiaryPage {
    row: board::list::Model,
    #[children(generated(title_length))]
    cards: Vec<board::card::Model>,
}

#[databases(sqlite, postgres, mariadb)]
async fn old_dates_and_a_supplied_key_are_stored_beside_a_generated_time(db: TestDb) {
    board::create_tables(&db).await;
    let birth: DateTime<Utc> = "1975-06-01T00:00:00Z".parse().unwrap();
    let mut diary = Diary::new(board::Model { id: 7, ..board::new_row() });
    let cards = vec![board::card::Model { last_update: birth, colour: "red".into(), ..board::new_card("x") }];
    diary.pages.push(DiaryPage { row: board::new_list("A").row, cards });
    diary.emit(text("1970-01-01T00:00:00Z to 9999-12-31T23:59:59Z".into()));
    diary.save(&db.conn).await.unwrap();
    assert_eq!((diary.id, diary.pages[0].cards[0].last_update), (7, birth));
    assert!((Utc::now() - diary.created_at).abs() < TimeDelta::days(1));
}

#[databases(sqlite, postgres, mariadb)]
async fn assignment_to_a_computed_column_is_refused(db: TestDb) {
    let (mut stored, mut new) = (prepare(&db, "A:x").await, Board::open("B:y"));
    for board in [&mut stored, &mut new] {
        board.emit(number(9)).lists[0].cards[0].title_length = Some(9);
    }
    let results = [stored.save(&db.conn).await, new.save(&db.conn).await];
    assert!(matches!(results[0], Err(SaveError::Db { .. })), "{results:?}");
    assert_error!(results[1], Err(SaveError::Refused), "is listed in `generated`");
    let message = results[0].as_ref().unwrap_err().to_string();
    assert!(message.contains("list it in `generated(…)`") && !message.contains("migrate"), "{message}");
    assert_eq!(db.stored("board_cards").await, [1, 0, 0, 0]);
}

#[databases(sqlite, postgres, mariadb)]
async fn timestamp_may_be_more_precise_than_its_column(db: TestDb) {
    let mut board = prepare(&db, "A:xyz").await;
    for seconds in [1_000_000_000, 1_100_000_000] {
        let time = DateTime::from_timestamp(seconds, 123_456_789).unwrap();
        board.created_at = time;
        board.lists[0].cards.iter_mut().for_each(|card| card.last_update = time);
        board.assert_saves_as(&db, "A:xyz").await;
        assert_eq!([board.created_at.timestamp(), board.lists[0].cards[2].last_update.timestamp()], [seconds; 2]);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn one_method_gives_each_event_its_own_child_on_new_and_stored_roots(db: TestDb) {
    drop(prepare(&db, "A:abc B:").await);
    let mut board = Board::open("C:");
    for titles in [["u", "v", "w"], ["x", "y", "z"]] {
        titles.into_iter().for_each(|title| board.add(title));
        board.save(&db.conn).await.unwrap();
    }
    assert_eq!(board.layout(), "C:uvwxyz");
    let numbers = board.lists[0].cards.iter().zip(0..).map(|(card, ordinal)| vec![2, 3, card.id, ordinal]);
    assert_eq!(events(&db).await, numbers.map(|numbers| Noted { numbers, text: "white".into() }).collect::<Vec<_>>());
}

#[databases(sqlite, postgres, mariadb)]
async fn closure_sees_the_row_as_it_was_at_the_call(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = Board::open("");
    for title in ["first", "second"] {
        board.title = title.into();
        board.emit_with(|stored| Noted { numbers: vec![stored.id, stored.quota], text: stored.title.clone() });
    }
    board.save(&db.conn).await.unwrap();
    board.emit_with(|stored| number(stored.id));
    board.delete(&db.conn).await.unwrap();
    let noted = |title: &str| Noted { numbers: vec![1, 5], text: title.into() };
    assert_eq!(events(&db).await, [noted("first"), noted("second"), number(1)]);
}

#[databases(sqlite, postgres, mariadb)]
async fn timer_gets_the_generated_key_and_time(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = Board::open("");
    board.schedule_timer_with("review", |stored| (stored.created_at + TimeDelta::days(1), number(stored.id)));
    board.save(&db.conn).await.unwrap();
    let timers = super::in_tx(&db, async |tx: &Tx| Ok(Board::timers_for(tx, 1).await?)).await.unwrap();
    assert_eq!(timers[0].due_at, board.created_at + TimeDelta::days(1));
    let payloads = db.texts("SELECT CAST(payload AS text) FROM outbox_timers").await;
    assert_eq!(serde_json::from_str::<Noted>(&payloads[0]).unwrap(), number(1));
}

#[databases(sqlite, postgres, mariadb)]
async fn copied_placeholder_fails_the_save(db: TestDb) {
    board::create_tables(&db).await;
    let cases: [(&str, fn(&mut Board, i64)); 10] = [
        ("event", |board, id| _ = board.emit(number(id))),
        ("event", |board, id| _ = board.emit(text(format!("/cards/{id}/edit")))),
        ("event", |board, id| _ = board.emit_with(move |_| number(id))),
        ("header", |board, id| _ = board.emit(number(1)).with_header("card", id.to_string())),
        ("event", |board, id| _ = board.schedule_timer("review", Utc::now(), number(id))),
        ("timer", |board, id| _ = board.schedule_timer(&format!("review-{id}"), Utc::now(), number(1))),
        ("event", |board, id| _ = board.schedule_timer_with("review", move |_| (Utc::now(), number(id)))),
        ("boards.quota", |board, id| board.quota = id),
        ("boards.title", |board, id| board.title = format!("No. {id}")),
        ("board_cards.title", |board, id| board.lists[0].cards[0].title = id.to_string()),
    ];
    let original = Board::open("A:x");
    for id in [original.id, original.lists[0].cards[0].id, Board::open("").id] {
        for (expected, copy) in cases {
            let mut board = original.clone();
            copy(&mut board, id);
            for error in [loaded(board.clone()).expect_err(expected), board.save(&db.conn).await.expect_err(expected)] {
                let SaveError::Invalid(why) = &error else { panic!("{error:?}") };
                let (place, _) = why.split_once(" contains the placeholder").unwrap();
                let place = place.strip_prefix("cannot save aggregate `board`: ").unwrap();
                assert!(place.contains(expected), "{expected}: {error}");
            }
        }
    }
    assert_eq!(db.stored("boards").await, [0; 4]);
    assert_eq!(db.rows("outbox_timers").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn placeholder_of_a_nullable_column_is_replaced_and_its_copy_is_refused(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = Board::open("A:x");
    let mut copying = board.clone();
    copying.emit(number(board.lists[0].cards[0].title_length.unwrap().into()));
    assert_error!(copying.save(&db.conn).await, Err(SaveError::Invalid), "the placeholder");
    board.save(&db.conn).await.unwrap();
    assert_eq!(board.lists[0].cards[0].title_length, Some(1));
}

#[databases(sqlite, postgres, mariadb)]
async fn event_cannot_contain_a_missing_time_or_the_key_of_a_child_that_is_never_stored(db: TestDb) {
    board::create_tables(&db).await;
    let mut timed = Board::open("");
    timed.emit(text(timed.created_at.to_rfc3339()));
    let mut emptied = Board::open("A:");
    emptied.add("x");
    emptied.lists[0].cards.clear();
    let mut scheduled = Board::open("");
    scheduled.schedule_timer("review", scheduled.created_at + TimeDelta::days(30), number(1));
    let mut derived = Board::open("A:x");
    derived.lists[0].cards[0].last_update = derived.created_at + TimeDelta::days(30);
    for mut board in [timed, scheduled, derived] {
        let result = board.save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), "the placeholder");
    }
    let error = emptied.save(&db.conn).await.unwrap_err();
    assert!(error.to_string().contains("a new child that was removed again"), "{error}");
    let result = transact(&db.conn, async |tx| Board::append(tx, i64::generated(), number(1)).await).await;
    assert_error!(result, Err(SaveError::Invalid), "the placeholder");
    assert_eq!(db.stored("boards").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn foreign_key_may_hold_a_placeholder_and_derived_values_escape(db: TestDb) {
    board::create_tables(&db).await;
    let mut board = Board::open("A:x");
    board.lists[0].board_id = board.id;
    board.lists[0].cards[0].list_id = board.lists[0].id;
    let event = Noted { numbers: vec![board.id / 2, 0, i64::MIN], text: String::new() };
    board.emit(event.clone()).assert_saves_as(&db, "A:x").await;
    assert_eq!(events(&db).await, [event]);
}

#[databases(postgres)]
async fn generated_uuid_reaches_the_keys_of_grandchildren(db: TestDb) {
    let mut route = prepare_route(&db).await;
    db.run("ALTER TABLE route_stops ALTER id SET DEFAULT gen_random_uuid()").await;
    route.stops = (2..6).map(|slot| new_stop(Uuid::generated().as_u128(), &format!("{slot}"), &[1, slot])).collect();
    route.save(&db.conn).await.unwrap();
    assert_eq!(route.stops.len(), 4);
    for stop in &route.stops {
        assert_eq!(stop.id.get_version_num(), 4);
        assert_eq!(stop.parcels[1].slot.to_string(), stop.town);
    }
}

pub mod pin {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::board::{self, Noted};

    #[aggregate(root = LoosePin, name = "loose_pin", events(Noted), generated(colour))]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "pins")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub board_id: i64,
        #[sea_orm(primary_key, auto_increment = false)]
        pub number: i32,
        pub colour: Option<String>,
    }

    board::child_of!(board, BoardId);

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "pinboard", events(Noted), generated(created_at))]
pub struct Pinboard {
    row: board::Model,
    #[children(generated(colour))]
    pin: Option<pin::Model>,
}

/// Returns a new child and a new root whose composite keys have a generated part.
async fn prepare_pins(db: &TestDb) -> (Pinboard, pin::LoosePin) {
    board::create_tables(db).await;
    let number = db.by_kind("integer DEFAULT 1", "serial", "integer AUTO_INCREMENT UNIQUE");
    let columns = format!("board_id bigint, number {number}, colour varchar(9) DEFAULT 'red'");
    db.run(&format!("CREATE TABLE pins ({columns}, PRIMARY KEY (board_id, number))")).await;
    let new_pin = |board_id| pin::Model { board_id, number: i32::generated(), colour: Generated::generated() };
    let mut board = Pinboard::new(board::new_row());
    board.pin = Some(new_pin(0));
    (board, pin::LoosePin::new(new_pin(7)))
}

#[databases(sqlite, postgres)]
async fn part_of_a_composite_key_is_generated(db: TestDb) {
    let (mut board, mut pin) = prepare_pins(&db).await;
    board.save(&db.conn).await.unwrap();
    assert_eq!(board.pin, Some(pin::Model { board_id: 1, number: 1, colour: Some("red".into()) }));
    assert_eq!(pin.save(&db.conn).await.unwrap().aggregate_id, db.by_kind("7/1", "7/2", ""));
    assert_eq!(pin.colour.as_deref(), Some("red"));
}

#[databases(mariadb)]
async fn generated_part_of_a_composite_key_needs_returning(db: TestDb) {
    let (mut board, mut pin) = prepare_pins(&db).await;
    for error in [board.save(&db.conn).await.unwrap_err(), pin.save(&db.conn).await.unwrap_err()] {
        assert!(error.to_string().contains("assign the key"), "{error}");
    }
    assert_eq!((db.rows("boards").await, db.rows("pins").await), (0, 0));
}

#[test]
fn every_placeholder_differs_from_the_previous_one() {
    fn differs<K: Generated + PartialEq>() -> bool {
        let first = K::generated();
        first != K::generated()
    }
    assert!(differs::<i16>() && differs::<i32>() && differs::<i64>());
    assert!(differs::<u32>() && differs::<u64>() && differs::<Uuid>());
    assert!(differs::<String>() && differs::<Decimal>());
}

#[test]
fn one_of_two_new_children_can_be_removed_by_its_key() {
    for mut board in [Board::open("A:xy"), loaded(Board::open("A:xy")).unwrap()] {
        let id = board.lists[0].cards[0].id;
        board.lists[0].cards.retain(|card| card.id != id);
        assert_eq!(board.layout(), "A:y");
    }
}

#[test]
fn preview_runs_closures_and_loaded_drops_their_results() {
    let id = loaded(Board::open("")).unwrap().id + 1;
    let mut board = loaded(Board::open("A:x B:y")).unwrap();
    assert_eq!((board.id, board.lists[1].board_id, board.lists[1].cards[0].list_id), (id, id, 2));
    board.add("z");
    board.schedule_timer_with("review", |stored| (stored.created_at, number(stored.id)));
    let board = preview(board).unwrap();
    assert_emitted!(board, [Noted { numbers: vec![id, 1, 3, 1], text: String::new() }]);
    let timer = &board.pending_timers()[0];
    assert_eq!(timer.due_at(), Some(board.created_at));
    assert_eq!(timer.event().unwrap().payload(), Some(&json!(number(id))));
    let board = loaded(board).unwrap();
    assert!(board.pending().is_empty() && board.pending_timers().is_empty());
}

mod profile {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "profiles")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub user_id: i64,
        pub active: bool,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "plain_profile")]
#[derive(Debug)]
struct Profile {
    row: profile::Model,
}

#[aggregate(name = "flagged_profile", generated(active))]
#[derive(Debug)]
struct FlaggedProfile {
    row: profile::Model,
}

#[test]
fn borrowed_key_and_a_supplied_bool_are_refused() {
    let borrowed = Profile::new(profile::Model { user_id: i64::generated(), active: true });
    let flagged = FlaggedProfile::new(profile::Model { user_id: 1, active: true });
    assert!(loaded(borrowed).unwrap_err().to_string().contains("not auto-incremented"));
    assert_error!(preview(flagged), Err(SaveError::Refused), "`profiles.active`", "`Default::default()`", "`append`");
}

#[test]
fn rebuilt_child_keeps_the_stored_values_of_its_placeholders() {
    let mut board = Board::open("A:x");
    let card = &mut board.lists[0].cards[0];
    (card.colour, card.title_length) = ("red".into(), Some(1));
    let stored = loaded(board).unwrap();
    let edited = |edit: fn(&mut board::card::Model)| {
        let mut board = stored.clone();
        edit(&mut board.lists[0].cards[0]);
        loaded(board).map(|mut board| board.lists[0].cards.remove(0))
    };
    let kept: [fn(&mut board::card::Model); 3] = [
        |card| card.last_update = Generated::generated(),
        |card| card.colour = Generated::generated(),
        |card| card.title_length = Generated::generated(),
    ];
    for edit in kept {
        assert_eq!(edited(edit).unwrap(), stored.lists[0].cards[0]);
    }
    let refused: [fn(&mut board::card::Model); 3] = [
        |card| card.last_update = DateTime::default(),
        |card| (card.list_id, card.colour) = (0, String::new()),
        |card| (card.list_id, card.title_length) = (0, None),
    ];
    for edit in refused {
        assert_error!(edited(edit), Err(SaveError::Invalid), "would overwrite a `generated` column");
    }
    assert_eq!(edited(|card| card.title_length = None).unwrap().title_length, None);
}

#[databases(sqlite)]
async fn refusal_of_a_stored_child_names_the_recipe_for_a_move(db: TestDb) {
    let mut card = prepare(&db, "A:x").await.lists[0].cards.remove(0);
    let mut board = Board::open("B:");
    card.list_id = board.lists[0].id;
    board.lists[0].cards.push(card);
    assert_error!(board.save(&db.conn).await, Err(SaveError::Refused), "holds no placeholder; if this row was loaded");
}

mod voucher {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::board::{self, Noted};

    #[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
    #[sea_orm(rs_type = "String", db_type = "Text")]
    pub enum Kind {
        #[sea_orm(string_value = "gift")]
        Gift,
    }

    #[aggregate(root = Voucher, name = "generated_voucher", events(Noted), generated(code, amount, kind, active))]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "vouchers")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub board_id: i64,
        pub code: String,
        pub amount: Decimal,
        pub balance: Decimal,
        pub kind: Option<Kind>,
        pub active: Option<bool>,
    }

    board::child_of!(board, BoardId);

    impl ActiveModelBehavior for ActiveModel {}

    pub fn new_row() -> Model {
        let (id, code, amount) = (i64::generated(), String::generated(), Decimal::generated());
        Model { id, board_id: 0, code, amount, balance: Decimal::ZERO, kind: None, active: None }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn text_and_decimals_have_placeholders_and_other_types_use_none(db: TestDb) {
    let key = db.by_kind("integer PRIMARY KEY", "bigserial PRIMARY KEY", "bigint AUTO_INCREMENT PRIMARY KEY");
    let decimal = db.by_kind("real", "decimal(10, 2)", "decimal(10, 2)");
    db.run(&format!(
        "CREATE TABLE vouchers (id {key}, board_id bigint, code varchar(9) DEFAULT 'new', amount {decimal} DEFAULT 2.5,
           balance {decimal}, kind varchar(9) DEFAULT 'gift', active boolean DEFAULT true)"
    ))
    .await;
    let mut root = voucher::Voucher::new(voucher::new_row());
    root.emit_with(|stored| text(stored.code.clone()));
    root.save(&db.conn).await.unwrap();
    assert_eq!((root.amount, root.kind, root.active), (Decimal::new(25, 1), Some(voucher::Kind::Gift), Some(true)));
    assert_eq!(events(&db).await, [text("new".into())]);
}

#[test]
fn text_and_decimals_cannot_be_supplied_or_copied() {
    let cases: [(&str, fn(&mut voucher::Voucher)); 9] = [
        ("`vouchers.amount` is listed", |root| root.amount = Decimal::ZERO),
        ("set it to `Generated::generated()`", |root| root.code.clear()),
        ("set it to `None`", |root| root.active = Some(false)),
        ("column `vouchers.balance` contains", |root| root.balance = root.amount),
        ("column `vouchers.code` contains", |root| root.code = root.id.to_string()),
        ("contains the placeholder", |root| {
            let name = root.code.clone();
            root.schedule_timer(&name, Utc::now(), number(1));
        }),
        ("contains the placeholder", |root| {
            let event = text(root.code.clone());
            root.emit(event);
        }),
        ("contains the placeholder", |root| {
            let event = text(format!("{:.2} EUR", root.amount));
            root.emit(event);
        }),
        ("use `Generated::generated()`", |root| root.id = 0),
    ];
    for (expected, edit) in cases {
        let mut root = voucher::Voucher::new(voucher::new_row());
        edit(&mut root);
        let error = preview(root).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
    let root = loaded(voucher::Voucher::new(voucher::new_row())).unwrap();
    assert_eq!((root.code.as_str(), root.amount), ("", Decimal::ZERO));
}

#[aggregate(name = "voucher_book", events(Noted), generated(created_at))]
#[derive(Debug)]
struct VoucherBook {
    row: board::Model,
    #[children(generated(code, amount, kind, active))]
    vouchers: Vec<voucher::Model>,
}

#[test]
fn none_cannot_be_assigned_to_a_stored_child_if_it_is_the_placeholder() {
    let mut book = VoucherBook::new(board::new_row());
    book.vouchers.push(voucher::Model { active: Some(true), ..voucher::new_row() });
    let mut book = loaded(book).unwrap();
    book.vouchers[0].active = None;
    assert_error!(loaded(book), Err(SaveError::Invalid), "was set to `None`");
}

#[test]
fn listed_key_of_zero_is_refused() {
    let error = preview(Diary::new(board::Model { id: 0, ..board::new_row() })).err().unwrap();
    assert!(matches!(&error, SaveError::Key { problem, .. } if problem.contains("generated()")), "{error}");
}

mod folder {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[aggregate(root = Folder, name = "generated_folder")]
    #[derive(Clone, Debug, Default, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "folders")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub path: Vec<i64>,
        pub links: Option<Vec<String>>,
        pub weights: Vec<Decimal>,
        pub token: Vec<u8>,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[databases(postgres)]
async fn placeholder_in_an_array_or_in_bytes_fails_the_save(db: TestDb) {
    db.run(
        "CREATE TABLE folders (id bigserial PRIMARY KEY, path bigint[], links text[], weights numeric[], token bytea)",
    )
    .await;
    let id = i64::generated();
    let row = || folder::Model { id, path: vec![7], ..folder::Model::default() };
    for (column, copy) in [
        ("folders.path", folder::Model { path: vec![7, id], ..row() }),
        ("folders.links", folder::Model { links: Some(vec![format!("/folders/{id}")]), ..row() }),
        ("folders.weights", folder::Model { weights: vec![id.into()], ..row() }),
        ("folders.token", folder::Model { token: id.to_be_bytes().to_vec(), ..row() }),
    ] {
        let result = folder::Folder::new(copy).save(&db.conn).await;
        assert_error!(result, Err(SaveError::Invalid), column, "the placeholder");
    }
    assert_eq!(db.rows("folders").await, 0);
    assert_eq!(folder::Folder::new(row()).save(&db.conn).await.unwrap().model.path, [7]);
}

mod parcel {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::board::Noted;

    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
    #[sea_orm(rs_type = "String", db_type = "Text")]
    pub enum Size {
        #[default]
        #[sea_orm(string_value = "small")]
        Small,
        #[sea_orm(string_value = "large")]
        Large,
    }

    #[aggregate(root = Parcel, name = "computed_parcel", events(Noted), generated(is_heavy, kilos, size))]
    #[derive(Clone, Debug, Default, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "computed_parcels")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub grams: i64,
        pub is_heavy: bool,
        pub kilos: f64,
        pub size: Size,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[databases(sqlite, postgres, mariadb)]
async fn default_leaves_a_computed_column_without_generated_to_the_database(db: TestDb) {
    db.run(
        "CREATE TABLE computed_parcels (id bigint PRIMARY KEY, grams bigint NOT NULL,
           is_heavy boolean GENERATED ALWAYS AS (grams > 1000) STORED,
           kilos double precision GENERATED ALWAYS AS (grams / 1000.0) STORED,
           size varchar(9) GENERATED ALWAYS AS (CASE WHEN grams > 1000 THEN 'large' ELSE 'small' END) STORED)",
    )
    .await;
    let mut root = parcel::Parcel::new(parcel::Model { id: 1, grams: 1_500, ..parcel::Model::default() });
    root.emit_with(|stored| text(stored.is_heavy.to_string()));
    let stored = root.save(&db.conn).await.unwrap().model;
    assert_eq!(stored, parcel::Model { id: 1, grams: 1_500, is_heavy: true, kilos: 1.5, size: parcel::Size::Large });
    assert_eq!(events(&db).await, [text("true".into())]);

    root.grams = 500;
    let stored = root.save(&db.conn).await.unwrap().model;
    assert_eq!(stored, parcel::Model { id: 1, grams: 500, kilos: 0.5, ..parcel::Model::default() });
}

mod gate {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    use crate::aggregate::fixtures::board::Noted;

    #[aggregate(root = Gate, name = "small_gate", events(Noted), generated(lanes, floor))]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "gates")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: u16,
        pub lanes: u8,
        pub floor: Option<i8>,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[databases(sqlite, mariadb)]
async fn small_integer_has_a_placeholder_in_a_key_and_uses_its_default_elsewhere(db: TestDb) {
    let key = db.by_kind("integer PRIMARY KEY", "", "smallint unsigned AUTO_INCREMENT PRIMARY KEY");
    let lanes = "lanes tinyint unsigned GENERATED ALWAYS AS (floor - 1) STORED";
    db.run(&format!("CREATE TABLE gates (id {key}, floor tinyint DEFAULT 3, {lanes})")).await;
    let mut root = gate::Gate::new(gate::Model { id: u16::generated(), lanes: 0, floor: None });
    let mut copying = root.clone();
    copying.emit(number(root.id.into()));
    assert_error!(copying.save(&db.conn).await, Err(SaveError::Invalid), "the placeholder");

    root.emit_with(|stored| number(stored.id.into()));
    let saved = root.save(&db.conn).await.unwrap();
    assert_eq!((saved.aggregate_id.as_str(), saved.model), ("1", gate::Model { id: 1, lanes: 2, floor: Some(3) }));
    assert_eq!(events(&db).await, [number(1)]);
}

#[databases(sqlite, postgres, mariadb)]
async fn false_is_not_replaced_with_the_default_of_its_column(db: TestDb) {
    db.run("CREATE TABLE profiles (user_id bigint PRIMARY KEY, active boolean NOT NULL DEFAULT true)").await;
    let result = FlaggedProfile::new(profile::Model { user_id: 1, active: false }).save(&db.conn).await;
    assert_error!(result, Err(SaveError::Refused), "`profiles.active` has a `DEFAULT`", "set it in Rust");
    assert_eq!(db.rows("profiles").await, 0);
}
