//! Searches with stray spaces, the wrong case or a short ID, in the dashboard and on the command line.

use std::process::ExitCode;

use outbox_cli::{Cli, clap::Parser as _};
use outbox_test_support::{
    Kind,
    cli::{outbox, outbox_ok},
    fixtures::{self, unchecked::append_as},
    saga::{Orchestrator, saga},
};

use super::*;
use crate::cli::timers::save_timer;

const SPACE: &str = "starts or ends with a space";
const CASE: &str = "has the wrong case";
const AUDIT: [&str; 3] = ["--actor=ada", "--reason=test", "--yes"];

/// Appends the first event of `card`, and returns its ID.
async fn append(db: &TestDb, tenant: Option<&str>, card: &str) -> String {
    let event = CardCharged { cents: 1, number: String::new(), note: String::new() };
    append_as::<Card>(db, tenant, card.to_owned(), event).await;
    db.texts(&format!("SELECT CAST(event_id AS text) FROM outbox_events WHERE aggregate_id = '{card}'")).await.remove(0)
}

async fn correlate(db: &TestDb, card: &str, id: &str) {
    let headers = json!({ "correlationid": id });
    db.run(&format!("UPDATE outbox_events SET headers = '{headers}' WHERE aggregate_id = '{card}'")).await;
}

/// Searches the log in both tools. Returns the page, and everything that the command has printed.
async fn search(db: &TestDb, site: &Site, fields: &[(&str, &str)]) -> (Page, String) {
    let url = Url::parse_with_params(&site.base, fields).unwrap();
    let page = site.get("reader", &format!("events?{}", url.query().unwrap())).await;
    let options: Vec<_> = fields.iter().map(|(name, value)| format!("--{}={value}", name.replace('_', "-"))).collect();
    let args: Vec<_> = ["events", "list"].into_iter().chain(options.iter().map(String::as_str)).collect();
    let output = outbox(db, &args).await;
    (page, format!("{}{}", output.stdout, output.stderr))
}

/// Returns the hint that corrects a value to `meant`, as HTML and as text.
fn hint(problem: &str, meant: &str) -> [String; 2] {
    [format!("{problem}; did you mean <code>{meant}</code>?"), format!("{problem}; did you mean `{meant}`?")]
}

async fn assert_refused(db: &TestDb, args: &[&str], text: &str) {
    let output = outbox(db, args).await;
    assert!(output.code == ExitCode::FAILURE && output.stderr.contains(text), "{args:?}: {output:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn empty_search_names_the_space_or_the_spelling(db: TestDb) {
    append(&db, None, "1901").await;
    append(&db, None, "a7").await;
    append(&db, Some("acme"), "5").await;
    correlate(&db, "a7", "request-17").await;
    let site = Site::start(&db.conn).await;
    for (field, typed, problem, meant) in [
        ("aggregate_id", "1901 ", SPACE, "1901"),
        ("aggregate_id", "\u{a0}1901", SPACE, "1901"),
        ("aggregate_id", "A7", CASE, "a7"),
        ("aggregate_type", "CARD", CASE, "card"),
        ("event_type", "Card.Charged", CASE, "card.charged"),
        ("tenant", " acme", SPACE, "acme"),
        ("tenant", "ACME", CASE, "acme"),
        ("correlation_id", "request-17 ", SPACE, "request-17"),
        ("correlation_id", "REQUEST-17", CASE, "request-17"),
    ] {
        let (page, printed) = search(&db, &site, &[(field, typed)]).await;
        let [html, text] = hint(problem, meant);
        page.assert(200, &html);
        assert!(!page.body.to_lowercase().contains("cleanup"), "{page:?}");
        assert!(printed.contains(&text) && !printed.contains("add --tenant"), "{printed}");
    }
    for (field, typed, text) in [
        ("aggregate_type", "crad", "known aggregate types: card"),
        ("event_type", "card.chraged", "check its spelling"),
    ] {
        let (page, printed) = search(&db, &site, &[(field, typed)]).await;
        page.assert(200, text);
        assert!(printed.contains(text), "{printed}");
    }
    let page = site.get("reader", "events?aggregate_type=CARD&aggregate_id=1901+").await;
    page.assert(200, &hint(CASE, "card")[0]);
    page.assert(200, &hint(SPACE, "1901")[0]);
}

#[databases(sqlite, postgres, mariadb)]
async fn id_with_a_space_or_capitals_selects_only_its_own_events(db: TestDb) {
    let mut events = Vec::new();
    for card in ["a7", "a7 ", "A7"] {
        events.push((card, append(&db, None, card).await));
        correlate(&db, card, card).await;
    }
    let site = Site::start(&db.conn).await;
    for (typed, _) in &events {
        for field in ["aggregate_id", "correlation_id"] {
            let (page, printed) = search(&db, &site, &[(field, *typed)]).await;
            for (card, id) in &events {
                assert_eq!([page.body.contains(id), printed.contains(id)], [card == typed; 2], "{field} {typed:?}");
            }
        }
    }
    // Another filter is why nothing matches.
    let page = site.get("reader", "events?aggregate_id=A7&state=quarantined").await;
    page.assert(200, "No matching events");
    assert!(!page.body.contains("did you mean"), "{page:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn uuid_finds_its_whole_chain_in_either_case(db: TestDb) {
    let chain = [append(&db, None, "a").await, append(&db, None, "b").await, append(&db, None, "c").await];
    let unrelated = append(&db, None, "d").await;
    let first = &chain[0];
    correlate(&db, "b", first).await;
    correlate(&db, "c", &first.to_uppercase()).await;
    let site = Site::start(&db.conn).await;
    for typed in [first.clone(), first.to_uppercase(), format!(" {first} ")] {
        let (page, printed) = search(&db, &site, &[("correlation_id", typed.as_str())]).await;
        assert!(chain.iter().all(|id| page.body.contains(&format!("event?id={id}"))), "{page:?}");
        assert!(chain.iter().all(|id| printed.contains(id)), "{printed}");
        assert!(!page.body.contains(&unrelated) && !printed.contains(&unrelated), "{printed}");
        assert!(outbox_ok(&db, &["events", "show", &typed]).await.stdout.contains(first));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn short_id_finds_its_event(db: TestDb) {
    let id = append(&db, None, "a").await;
    let other = append(&db, None, "b").await;
    let site = Site::start(&db.conn).await;
    let short = &id[28..];
    site.get("reader", "events").await.assert(200, &format!("…{short}<"));
    for typed in [short.to_owned(), format!("%E2%80%A6{short}+"), short.to_uppercase()] {
        let page = site.get("reader", &format!("events?id={typed}")).await;
        page.assert(200, &format!("event?id={id}"));
        assert!(!page.body.contains(&other), "{page:?}");
    }
}

#[test]
fn command_refuses_a_short_id() {
    let error = Cli::try_parse_from(["outbox", "parked", "retry", "…46b7bcb9"]).unwrap_err().to_string();
    assert!(error.contains("only a part of an ID"), "{error}");
}

#[tokio::test]
async fn failed_search_keeps_the_form_and_its_input() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    for (field, typed, status, text) in [
        ("id", "7", 422, "is not an event ID"),
        ("id", "46b7bcb9", 200, "enter its whole ID"),
        ("caused_by", "46b7bcb9", 422, "is not a whole event ID"),
        ("from", "yesterday", 422, "is not a time"),
    ] {
        let page = site.get("reader", &format!("events?{field}={typed}&tenant=acme")).await;
        page.assert(status, text);
        assert_eq!([page.input(field), page.input("tenant")], [typed, "acme"]);
    }
    let id = uuid::Uuid::now_v7().to_string();
    let page = site.get("reader", &format!("event?id={id}")).await;
    page.assert(404, "is not in this database");
    assert_eq!(page.input("id"), id);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repairs_name_a_misspelling_and_change_nothing(db: TestDb) {
    append(&db, None, "1901").await;
    let mut billing = Billing::start(&db);
    billing.poison("a").await;
    for (command, problem, meant) in [
        (&["erase", "card", "1901 "][..], SPACE, "1901"),
        (&["consumers", "pause", "Billing"], CASE, "billing"),
        (&["parked", "skip", "--all", "--consumer=billing "], SPACE, "billing"),
        (&["parked", "skip", "--all", "--consumer=billing", "--event-type=CARD.CHARGED"], CASE, "card.charged"),
        (&["parked", "skip", "--all", "--consumer=billing", "--aggregate-type=card "], SPACE, "card"),
    ] {
        assert_refused(&db, &[command, &AUDIT[..]].concat(), &hint(problem, meant)[1]).await;
    }
    assert_eq!(audit_log(&db).await, Vec::<String>::new());
    let replay = ["replay", "--to=bus", "--dry-run", "--aggregate-type=card", "--aggregate-id=1901 "];
    let output = outbox_ok(&db, &replay).await;
    assert!(output.stderr.contains(&hint(SPACE, "1901")[1]), "{output:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_events_and_consumers_name_a_misspelling(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    billing.poison("a").await;
    site.get("admin", "parked?event_type=card.charged+").await.assert(200, &hint(SPACE, "card.charged")[0]);
    site.get("admin", "parked?event_type=CARD.CHARGED").await.assert(200, &hint(CASE, "card.charged")[0]);
    site.get("admin", "parked?error=secret+").await.assert(200, SPACE);
    site.get("admin", "parked?consumer=Billing").await.assert(404, CASE);
    let listed = outbox_ok(&db, &["parked", "list", "--consumer=billing", "--error=secret "]).await;
    assert!(listed.stdout.contains(SPACE), "{listed:?}");
    assert_refused(&db, &["parked", "retry", "--all", "--consumer=billing", "--error-group=none "], SPACE).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_name_a_misspelling(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (order, _) = save_timer(&db, "renewal", 1).await;
    let [html, text] = hint(SPACE, &order);
    Site::start(&db.conn).await.get("reader", &format!("timers?aggregate_id={order}+")).await.assert(200, &html);
    let listed = outbox_ok(&db, &["timers", "list", &format!("--aggregate-id={order} ")]).await;
    assert!(listed.stdout.contains(&text), "{listed:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn sagas_name_a_misspelling_and_keep_the_form(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    site.get("reader", "sagas?name=checkout&key=1").await.assert(303, "");
    site.get("reader", "sagas?key=1").await.assert(200, "Enter the saga");
    site.get("reader", "sagas?name=chekout").await.assert(200, "sagas with instances: checkout");
    for (name, key, [html, text]) in [("Checkout", "1", hint(CASE, "checkout")), ("checkout", "1 ", hint(SPACE, "1"))] {
        let page = site.get("reader", &format!("sagas?name={name}&key={}", key.replace(' ', "+"))).await;
        page.assert(200, &html);
        assert_eq!(page.input("key"), key);
        assert_refused(&db, &[["saga", "abandon", name, key].as_slice(), &AUDIT[..]].concat(), &text).await;
    }
    let listed = outbox_ok(&db, &["saga", "list", "--name=CHECKOUT"]).await;
    assert!(listed.stdout.contains(&hint(CASE, "checkout")[1]), "{listed:?}");
}
