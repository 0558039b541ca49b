//! Authorization, escaping, redaction and outages.

use std::process::Stdio;

use outbox_runtime::transport::PublishError;
use outbox_test_support::{
    Kind, TestDb,
    fixtures::create_tables,
    network::{Link, LinkState},
    publisher::{Failing, Recorder},
    relay::{fast_relay, save_orders},
};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::*;

#[tokio::test]
async fn unauthorized_requests_are_rejected_and_change_nothing() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let id = Billing::start(&db).poison("a").await;
    let before = parked_events(&db).await;
    for user in ["anonymous", "blank"] {
        for path in PAGES.into_iter().chain(["event", "parked-event", "saga", "timer", "style.css", "refresh.js"]) {
            site.get(user, path).await.assert(403, "");
        }
    }
    for user in ["anonymous", "reader"] {
        Page::fetch(site.repair(user, "billing", &id, &SKIP).await).await.assert(403, "");
        for path in ["parked", "saga"] {
            Page::fetch(site.form(user, path, &SKIP)).await.assert(403, "");
        }
    }
    for (header, value) in
        [("sec-fetch-site", "cross-site"), ("sec-fetch-site", "same-site"), ("origin", "https://evil.example")]
    {
        Page::fetch(site.repair("admin", "billing", &id, &SKIP).await.header(header, value)).await.assert(403, "");
    }
    site.get("admin", &format!("repair?consumer=billing&id={id}&action=skip")).await.assert(405, "");
    assert_eq!((parked_events(&db).await, audit_log(&db).await), (before, vec![]));

    let page = site.get("reader", &format!("parked-event?consumer=billing&id={id}")).await;
    assert!(!page.body.contains("<form") && page.headers["cache-control"] == "no-store", "{page:?}");
    assert!(page.headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'none'"));
    let same_origin = site.repair("operator", "billing", &id, &SKIP).await.header("sec-fetch-site", "same-origin");
    Page::fetch(same_origin).await.assert(303, "");
}

#[databases(sqlite, postgres, mariadb)]
async fn markup_is_escaped_and_redacted_fields_require_the_reveal_permission(db: TestDb) {
    const CARD: &str = "<script>id</script>";
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison(CARD).await;
    // The decoder's error quotes the value of a field with the wrong type.
    let mut mistyped = charge("b", 1, 1);
    mistyped.payload["number"] = 411_155_559_999_i64.into();
    mistyped.payload["cardNumber"] = 411_155_559_999_i64.into();
    billing.broker.settle(&mistyped).await;
    transact(&db.conn, async |tx| {
        let event = CardCharged { cents: 1, number: SECRET.into(), note: "<script>payload</script>".into() };
        Card::append(tx, CARD.to_owned(), event).await.map(drop).map_err(anyhow::Error::from)
    })
    .await
    .unwrap();
    let logged = db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await.remove(0);
    let details = [
        format!("parked-event?consumer=billing&id={id}"),
        format!("event?id={logged}"),
        format!("parked-event?consumer=billing&id={}", mistyped.context.event_id),
    ];
    let search = "events?event_type=%22%3E%3Cscript%3E";
    for path in PAGES.into_iter().chain(details.iter().map(String::as_str)).chain([search]) {
        for user in ["reader", "operator", "admin"] {
            let page = site.get(user, path).await;
            let markup = page.body.replacen(r#"<script type="module" src="refresh.js"></script>"#, "", 1);
            assert!(page.status == 200 && !markup.contains("<script"), "{path}: {page:?}");
            assert!(!page.body.contains(SECRET), "{path}: {page:?}");
            assert!(!page.body.contains("411155559999"), "{path}: {page:?}");
        }
    }
    site.get("admin", "parked").await.assert(200, "[redacted: error group ");
    site.get("admin", "parked?reveal=true").await.assert(200, "&lt;script&gt;error");
    site.get("operator", "parked?reveal=true").await.assert(403, "");
    site.get("reader", "events").await.assert(200, "&lt;script&gt;id");
    assert!(!site.get("admin", &details[1]).await.body.contains(SECRET));
    for path in &details[..2] {
        site.get("reader", path).await.assert(200, "&lt;script&gt;payload");
        site.get("operator", &format!("{path}&reveal=true")).await.assert(403, "");
        site.get("admin", &format!("{path}&reveal=true")).await.assert(200, SECRET);
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn pages_render_without_data_and_reject_invalid_input(db: TestDb) {
    let site = Site::start(&db.conn).await;
    for path in PAGES {
        site.get("reader", path).await.assert(200, "</html>");
    }
    site.get("reader", "catalogue").await.assert(200, "card.charged");
    let index = Page::fetch(site.client.get(&site.base).header("x-user", "reader")).await;
    assert_eq!(index.headers["location"], "./outbox/overview");
    let id = uuid::Uuid::now_v7();
    for path in [format!("event?id={id}"), format!("parked-event?id={id}"), "saga?name=a&key=b".into()] {
        site.get("reader", &path).await.assert(404, "");
    }
    site.get("reader", "parked?consumer=typo").await.assert(404, "no consumer named typo");
    for path in ["events?id=7", "events?from=yesterday", "events?aggregate_id=%00"] {
        site.get("reader", path).await.assert(422, "");
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn unreachable_database_responds_with_503() {
    let db = TestDb::new(Kind::Postgres).await;
    let link = Link::to(db.address().to_owned()).await;
    let site = Site::start(&sea_orm::Database::connect(db.url_at(link.address)).await.unwrap()).await;
    site.get("reader", "events").await.assert(200, "");
    link.set_state(LinkState::Down).await;
    let pages = PAGES.into_iter().filter(|path| *path != "catalogue").map(|path| site.get("reader", path));
    for page in futures_util::future::join_all(pages).await {
        page.assert(503, "The database is unavailable");
    }
    link.set_state(LinkState::Up).await;
    while site.get("reader", "overview").await.status != 200 {}
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn many_tabs_run_two_queries_which_time_out_on_the_server() {
    const WAITING: &str =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let db = TestDb::new(Kind::Postgres).await;
    let site = Site::start(&db.conn).await;
    let mut lock = db.conn.get_postgres_connection_pool().begin().await.unwrap();
    sea_orm::sqlx::query("LOCK outbox_events").execute(&mut *lock).await.unwrap();
    let tabs = futures_util::future::join_all((0..10).map(|_| site.get("reader", "events")));
    let peak = async {
        db.until(WAITING, 2).await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        db.count(WAITING).await
    };
    let (pages, peak) = tokio::join!(tabs, peak);
    pages.iter().for_each(|page| page.assert(503, ""));
    assert_eq!(peak, 2);
    db.until(WAITING, 0).await;
}

#[tokio::test]
async fn standalone_command_is_local_secret_and_read_only_by_default() {
    let db = TestDb::new(Kind::Sqlite).await;
    let id = Billing::start(&db).poison("a").await;
    let revision = parked_events(&db).await[0].revision.to_string();
    for (options, status) in [(&[][..], 403), (&["--allow-repairs", "--actor", "ada"], 303)] {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_outbox-cli"));
        command.args(["--database-url", &db.url, "dashboard", "--json", "--port", "0"]).args(options);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
        let base = serde_json::from_str::<serde_json::Value>(&line).unwrap()["url"].as_str().unwrap().to_owned();
        assert!(base.starts_with("http://127.0.0.1:"), "{base}");
        let site = Site { base, client: client() };
        site.get("", "overview").await.assert(200, "billing");
        site.get("", "../overview").await.assert(403, "");
        // The command links no event types, so it cannot know which fields are safe to show.
        let path = format!("parked-event?consumer=billing&id={id}");
        assert!(!site.get("", &path).await.body.contains(SECRET));
        site.get("", &format!("{path}&reveal=true")).await.assert(403, "");
        let hidden = [("consumer", "billing"), ("id", &id), ("revision", &revision)];
        Page::fetch(site.form("", "repair", &[hidden, SKIP].concat())).await.assert(status, "");
    }
    assert_eq!(audit_log(&db).await, ["ada skip ticket 7"]);
}

#[stage(extended)]
#[tokio::test]
async fn publisher_errors_are_hidden_until_a_permitted_user_reveals_them() {
    let db = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    save_orders(&db, 1, 2).await;
    let decide = |_: &Envelope| Err(PublishError::unavailable(SECRET));
    let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide });
    let _relay = relay.start().await.unwrap();
    let site = Site::start(&db.conn).await;
    let revealed = "overview?reveal=true";
    let hidden = "overview?reveal=false";
    while !site.get("admin", revealed).await.body.contains(SECRET) {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    site.get("operator", revealed).await.assert(403, "");
    site.get("admin", hidden).await.assert(200, "Reveal redacted fields");
    for user in ["operator", "admin"] {
        let page = site.get(user, hidden).await;
        assert!(!page.body.contains(SECRET), "{page:?}");
    }
}

#[tokio::test]
async fn overview_is_refreshed_in_place_by_a_script_of_the_same_origin() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let page = site.get("reader", "overview").await;
    page.assert(200, r#"src="refresh.js""#);
    page.assert(200, r#"data-refresh="5""#);
    assert!(!page.body.contains("http-equiv") && !page.headers.contains_key("refresh"), "{page:?}");
    let policy = page.headers["content-security-policy"].to_str().unwrap();
    assert!(policy.contains("; script-src 'self'; connect-src 'self';") && !policy.contains("unsafe"), "{policy}");
    let script = site.get("reader", "refresh.js").await;
    assert_eq!(script.headers["content-type"], "text/javascript; charset=utf-8");
    assert!(!site.get("reader", "overview?paused=true").await.body.contains("<script"));
}

#[tokio::test]
async fn redacted_cause_is_followed_by_the_link_that_reveals_it() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let id = Billing::start(&db).poison("a").await;
    for path in ["parked?reveal=false".to_owned(), format!("parked-event?consumer=billing&id={id}")] {
        let page = site.get("admin", &path).await;
        let (_, cause) = page.body.split_once("[redacted: error group").unwrap();
        let link = cause.split_once("</samp>").unwrap().1.strip_prefix(" <a href=\"").unwrap();
        let link = link.split_once("\">Reveal the error").unwrap().0.replace("&amp;", "&");
        let revealed = site.get("admin", &link).await;
        revealed.assert(200, &format!("error&lt;/script&gt; {SECRET}"));
        for other in [revealed, site.get("operator", &path).await] {
            assert!(!other.body.contains("Reveal the error"), "{other:?}");
        }
    }
}
