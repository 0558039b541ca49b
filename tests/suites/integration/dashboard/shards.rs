//! A dashboard with several databases.

use axum::{Router, http::request::Parts};
use outbox_dashboard::{Access, Dashboard};
use outbox_test_support::{Kind, TestDb};
use tokio::net::TcpListener;

use super::{Billing, SKIP, Site, audit_log, client};

#[databases(sqlite, postgres, mariadb)]
async fn unavailable_database_does_not_hide_the_others(db: TestDb) {
    let other = TestDb::new(Kind::Sqlite).await;
    let down = db.connect().await;
    down.close_by_ref().await.unwrap();
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    billing.stop().await;
    let authorize = |request: &Parts| {
        if request.headers["x-user"] == "admin" { Access::repair("admin") } else { Access::denied() }
    };
    let databases = [("down", down), ("eu:1", db.conn.clone()), ("eu/1", other.conn.clone())];
    let app = Router::new().nest("/ops", Dashboard::with_databases(databases, authorize).router());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let site = Site { base: format!("http://{}/ops", listener.local_addr().unwrap()), client: client() };
    tokio::spawn(async { axum::serve(listener, app).await });

    let list = site.get("admin", "overview").await;
    for text in [">unavailable<", ">problem<", "href=\"db-eu-1/overview\"", "href=\"db-eu-1-/overview\""] {
        list.assert(200, text);
    }
    for path in ["overview", "db-eu-1/overview"] {
        site.get("stranger", path).await.assert(403, "");
    }
    site.get("admin", "db-down/overview").await.assert(503, "unavailable");
    site.get("admin", "db-eu-1-/overview").await.assert(200, "eu/1");
    site.get("admin", "db-eu-1/style.css").await.assert(200, "");

    let page = site.get("admin", &format!("db-eu-1/parked-event?consumer=billing&id={id}")).await;
    let hidden = [("consumer", "billing"), ("id", id.as_str()), ("revision", page.input("revision"))];
    site.form("admin", "db-eu-1/repair", &[hidden, SKIP].concat()).send().await.unwrap();
    assert_eq!((audit_log(&db).await.len(), audit_log(&other).await.len()), (1, 0));
}
