//! Mounts the dashboard as the guide describes, and lets `mounted.py` use it with Chromium.
//!
//! The `browser` stage runs this test, and also `quickstart.py`, which starts its own server.

use std::env;

use axum::{
    Router,
    extract::{Path, Request},
    http::{header, request::Parts},
    middleware::{self, Next},
    response::{Html, IntoResponse as _, Redirect, Response},
    routing::get,
};
use outbox_dashboard::{Access, Dashboard};
use outbox_runtime::{consumer::permanent, prelude::*};
use outbox_test_support::Kind;
use sea_orm::DatabaseConnection;
use tokio::{net::TcpListener, process::Command};

use super::{Card, CardCharged, audit_log};
use crate::admin::roles::{RoleFixture, grants, with_fixture};

const PREFIX: &str = "/admin/outbox";
const LOGIN_PAGE: &str = "<a href='/login/ada'>Log in as ada</a> <a href='/login/bob'>Log in as bob</a>";

#[derive(Clone)]
struct User {
    name: String,
    is_on_call: bool,
}

async fn log_in(Path(name): Path<String>) -> Response {
    ([(header::SET_COOKIE, format!("user={name}; Path=/; SameSite=Lax"))], Redirect::to(PREFIX)).into_response()
}

async fn require_login(mut request: Request, next: Next) -> Response {
    let cookie = request.headers().get(header::COOKIE).and_then(|cookie| cookie.to_str().ok()?.strip_prefix("user="));
    let Some(name) = cookie.map(str::to_owned) else { return Redirect::to("/login").into_response() };
    request.extensions_mut().insert(User { is_on_call: name == "ada", name });
    next.run(request).await
}

fn application(db: DatabaseConnection) -> Router {
    let dashboard = Dashboard::new(db, |request: &Parts| match request.extensions.get::<User>() {
        Some(user) if user.is_on_call => Access::repair(&user.name).with_reveal(),
        Some(user) => Access::read(&user.name),
        None => Access::denied(),
    });
    Router::new()
        .nest(PREFIX, dashboard.router())
        .layer(middleware::from_fn(require_login))
        .route("/login", get(Html(LOGIN_PAGE)))
        .route("/login/{name}", get(log_in))
}

async fn check_refund(refund: CardCharged, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    anyhow::ensure!(
        refund.cents > 0,
        permanent(format!("cannot refund {}: the amount must be positive", refund.cents))
    );
    Ok(())
}

async fn request_refunds(tx: &Tx) -> anyhow::Result<()> {
    for cents in [-2_933, 2_973, 1_496] {
        let refund = CardCharged { cents, number: "DE02 1203 0000 0000 2020 51".into(), note: String::new() };
        Card::append(tx, "4".to_owned(), refund).await?;
    }
    Ok(())
}

async fn serve_and_browse(fixture: &RoleFixture) {
    let db = &fixture.db;
    for statement in grants::statements("\n## Database transport\n", false) {
        db.run(&fixture.prefix_roles(&statement)).await;
    }
    let service = Service::builder(db.conn.clone())
        .transport(DatabaseTransport::new(db.conn.clone()))
        .consumer("refunds", |consumer| consumer.start_from(StartFrom::Now).on(check_refund))
        .consumer("ledger", |consumer| consumer.start_from(StartFrom::Now).on(check_refund));
    let service = service.start().await.unwrap();
    transact(&db.conn, request_refunds).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked", 6).await;

    let application = application(fixture.login_as(&["outbox_operator"]).await.db);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}{PREFIX}", listener.local_addr().unwrap());
    let server = tokio::spawn(async { axum::serve(listener, application).await });
    let mut script = Command::new(env::var("OUTBOX_TEST_SELENIUM_PYTHON").expect("use `tests/run browser`"));
    script.current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    script.args(["-B", "suites/integration/dashboard/browser/mounted.py", &url, "../target/screenshots/mounted"]);
    let status = script.status().await.unwrap();
    server.abort();
    service.stop().await.unwrap();
    assert!(status.success(), "mounted.py failed");

    let expected = [
        "ada pause The bank is being replaced",
        "ada replace The sign was wrong",
        "ada resume The new bank is ready",
        "ada retry The ledger is back",
        "ada skip worker panicked, refunded by hand",
    ];
    assert_eq!(audit_log(db).await, expected);
}

#[stage(browser)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dashboard_works_under_a_prefix_behind_a_login() {
    let outcome = with_fixture(Kind::Postgres, false, serve_and_browse).await;
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
