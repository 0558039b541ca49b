//! Routing, and the checks and limits that apply to every request.
//!
//! The dashboard is a client of `admin`. It renders plain forms on the server, so it has no build step.
//! Searches examine a bounded number of rows, because another index would slow every save. Each request runs in its own
//! task, so that a disconnect cannot cancel a repair.

use std::{io, net::Ipv4Addr, sync::Arc};

use axum::{
    Extension, Form, Router,
    body::{Body, to_bytes},
    extract::{FromRequest as _, OriginalUri, Request, State},
    http::{HeaderValue, StatusCode, header, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse as _, Redirect, Response},
    routing::{get, post},
};
use outbox_runtime::{
    StoreError, admin,
    transport::{BoxPublisher, Publisher},
};
use sea_orm::DatabaseConnection;
use tokio::{net::TcpListener, time::timeout};
use tower_http::csrf::CsrfLayer;
use uuid::Uuid;

use super::{
    access::Access,
    audit, catalogue, consumers,
    database::{Database, TIMEOUT},
    events,
    form::Submission,
    gap, groups, overview,
    page::{Context, PageError, keep_input},
    parked, sagas,
    shards::{self, Shards},
    subscriptions, timers,
};

/// The default limit of axum's extractors.
const MAX_BODY_BYTES: usize = 2 << 20;
const SECURITY_HEADERS: [(header::HeaderName, &str); 4] = [
    (header::CACHE_CONTROL, "no-store"),
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; \
         frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::REFERRER_POLICY, "same-origin"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
];

/// A web dashboard for the outbox and inbox tables of one or more databases. See the [crate documentation](crate).
///
/// For each database, it handles two requests at a time, and responds with status 503 if one takes more than 10 seconds.
/// On PostgreSQL without a pooler, it opens up to two connections of its own, whose statements have the same timeout. A
/// repair that has started finishes even if the browser disconnects.
///
/// It shows at most 100,000 characters of a payload, and accepts a form of at most 2 MiB. Charts cover at most 15
/// minutes. Pages refresh themselves only with JavaScript, and not while you fill in a form. A repair fails and changes
/// nothing if another one has changed its event or saga since the page was loaded.
#[derive(Clone, derive_more::Debug)]
pub struct Dashboard {
    databases: Arc<[Arc<Database>]>,
    #[debug(skip)]
    authorize: Arc<dyn Fn(&Parts) -> Access + Send + Sync>,
    publisher: Option<BoxPublisher>,
}

impl Dashboard {
    /// Creates a dashboard that calls `authorize` for every request.
    ///
    /// The dashboard does not authenticate users. Do that in a middleware, and read its result in `authorize`. Forms are
    /// protected against cross-site requests by the `Sec-Fetch-Site` and `Origin` headers.
    pub fn new(db: DatabaseConnection, authorize: impl Fn(&Parts) -> Access + Send + Sync + 'static) -> Self {
        Self {
            databases: Arc::new([Arc::new(Database::new(None, db))]),
            authorize: Arc::new(authorize),
            publisher: None,
        }
    }

    /// Like [`new`](Self::new), but for several shards or tenants, each with a name.
    ///
    /// The first page lists the state of every database, including unreachable ones, and links to its pages. The result
    /// of `authorize` applies to all of them, so give each tenant its own dashboard if it may only see its own events.
    pub fn with_databases(
        databases: impl IntoIterator<Item = (impl Into<String>, DatabaseConnection)>,
        authorize: impl Fn(&Parts) -> Access + Send + Sync + 'static,
    ) -> Self {
        let databases = databases.into_iter().map(|(name, db)| Arc::new(Database::new(Some(name.into()), db)));
        Self { databases: databases.collect(), authorize: Arc::new(authorize), publisher: None }
    }

    /// Lets operators replay the events that a consumer is missing. Pass the publisher that the relay uses.
    ///
    /// By default, the dashboard can only do this for the database transport, and otherwise shows the command to run.
    /// The publisher serves every database, so do not pass the `DatabaseTransport` of one of several.
    pub fn publisher(mut self, publisher: impl Publisher) -> Self {
        self.publisher = Some(publisher.boxed());
        self
    }

    /// Returns an axum 0.8 router. Its links are relative, so it works under any prefix and behind a reverse proxy.
    pub fn router<S: Clone + Send + Sync + 'static>(self) -> Router<S> {
        let router: Router<S> = match &*self.databases {
            [database] if database.name().is_none() => self.pages(database),
            databases => {
                let all = Arc::new(Shards::new(databases));
                let mut router = with_static_routes(
                    Router::new().route("/overview", get(shards::list).with_state(Arc::clone(&all))),
                );
                for (path, database) in all.entries() {
                    router = router.nest(&format!("/{path}"), self.pages(database));
                }
                router
            }
        };
        router.route_layer(CsrfLayer::new()).route_layer(middleware::from_fn_with_state(self, authorize))
    }

    /// Returns the pages of one database.
    fn pages<S: Clone + Send + Sync + 'static>(&self, database: &Arc<Database>) -> Router<S> {
        let pages = Router::new()
            .route("/overview", get(overview::show).with_state(Arc::default()))
            .route("/consumer", get(consumers::show).post(consumers::control))
            .route("/events", get(events::search))
            .route("/event", get(events::show))
            .route("/timers", get(timers::list))
            .route("/timer", get(timers::show).post(timers::change))
            .route("/parked", get(groups::list).post(groups::repair).with_state(groups::LastSkip::default()))
            .route("/parked-event", get(parked::show))
            .route("/repair", post(parked::repair))
            .route("/replay", post(gap::replay))
            .route("/sagas", get(sagas::list))
            .route("/saga", get(sagas::show).post(sagas::repair))
            .route("/subscriptions", get(subscriptions::list).post(subscriptions::remove))
            .route("/catalogue", get(catalogue::show))
            .route("/audit", get(audit::show))
            .route_layer(middleware::from_fn_with_state((Arc::clone(database), self.publisher.clone()), limit));
        with_static_routes(pages)
    }

    /// Binds a server to `port` on 127.0.0.1, or to a free port if that is 0.
    ///
    /// The server's URL contains a random secret, and all other URLs respond with status 403. This keeps out other users
    /// of the machine, and web pages that reach it through DNS rebinding.
    ///
    /// # Errors
    /// Returns an error if the port is unavailable.
    pub async fn bind_local(self, port: u16) -> io::Result<LocalServer> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let prefix = format!("/{}", Uuid::new_v4().simple());
        let url = format!("http://{}{prefix}", listener.local_addr()?);
        let router = Router::new().nest(&prefix, self.router()).fallback(StatusCode::FORBIDDEN);
        Ok(LocalServer { listener, router, url })
    }
}

/// A dashboard that is bound to a local port. Created by [`Dashboard::bind_local`].
#[derive(derive_more::Debug)]
#[must_use = "the server handles no requests until you call `run`"]
pub struct LocalServer {
    listener: TcpListener,
    #[debug(skip)]
    router: Router,
    #[debug(skip)]
    url: String,
}

impl LocalServer {
    /// Returns the URL of the dashboard. Treat it like a password.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Accepts connections until the future is dropped.
    ///
    /// # Errors
    /// Returns the error of [`axum::serve()`], which currently retries all errors.
    pub async fn run(self) -> io::Result<()> {
        axum::serve(self.listener, self.router).await
    }
}

fn with_static_routes<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    let stylesheet = ([(header::CONTENT_TYPE, "text/css; charset=utf-8")], include_str!("style.css"));
    let script = ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("refresh.js"));
    router.route("/", get(index)).route("/style.css", get(stylesheet)).route("/refresh.js", get(script))
}

/// Redirects to a URL from which relative links work, whether or not the prefix ends with a slash.
async fn index(OriginalUri(uri): OriginalUri) -> Redirect {
    match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => Redirect::to("overview"),
        last => Redirect::to(&format!("./{last}/overview")),
    }
}

async fn authorize(State(dashboard): State<Dashboard>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let access = (dashboard.authorize)(&parts);
    let is_safe = parts.method.is_safe();
    let mut response = if access.user().is_none() {
        (StatusCode::FORBIDDEN, "You do not have access to this dashboard.").into_response()
    } else if !is_safe && !access.may_repair() {
        PageError::Forbidden("You have read-only access.").into_response()
    } else {
        parts.extensions.insert(access);
        next.run(Request::from_parts(parts, body)).await
    };
    response.headers_mut().extend(SECURITY_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// Limits concurrency and time. The handler runs in its own task, so that a disconnect cannot cancel it halfway.
async fn limit(
    State((database, publisher)): State<(Arc<Database>, Option<BoxPublisher>)>,
    Extension(access): Extension<Access>,
    request: Request,
    next: Next,
) -> Result<Response, PageError> {
    // Read the body first, so that a slow client holds no permit.
    let (mut parts, body) = request.into_parts();
    let Ok(body) = to_bytes(body, MAX_BODY_BYTES).await else {
        return Ok(StatusCode::PAYLOAD_TOO_LARGE.into_response());
    };
    // PostgreSQL rejects U+0000 in parameters, which would look like an outage.
    if parts.uri.query().is_some_and(|query| query.contains("%00")) || body.windows(3).any(|bytes| bytes == b"%00") {
        return Err(PageError::Invalid("The request contains the character U+0000.".into()));
    }
    let name = database.name().map(str::to_owned);
    let db = database.connection();
    let is_safe = parts.method.is_safe();
    let submitted = Request::from_parts(parts.clone(), Body::from(body.clone()));
    let input = Form::<Submission>::from_request(submitted, &()).await.ok().filter(|_| !is_safe);
    let form = input.map(|Form(form)| form).unwrap_or_default();
    let url = parts.uri.path_and_query().map_or("", |url| url.as_str().trim_start_matches('/')).to_owned();
    parts.extensions.insert(Context { db: db.clone(), database: name, access, publisher, url, form: form.clone() });
    let handled = timeout(TIMEOUT, async {
        let permit = database.permits().acquire_owned().await;
        let task = tokio::spawn(async move {
            let _permit = permit;
            if !is_safe && let Err(error) = check_revisions(&db).await {
                return PageError::from(error).into_response();
            }
            next.run(Request::from_parts(parts, Body::from(body))).await
        });
        task.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    });
    let response = handled.await.unwrap_or_else(|_| {
        PageError::Unavailable(format!("the request did not finish within {TIMEOUT:?}")).into_response()
    });
    Ok(if is_safe { response } else { keep_input(&form, response) })
}

/// Fails if this build must not write to the database's tables. A dashboard has no startup at which to check that.
async fn check_revisions(db: &DatabaseConnection) -> Result<(), StoreError> {
    for schema in admin::unstable::installed_schemas(db).await? {
        admin::unstable::check_schema(db, schema).await?;
    }
    Ok(())
}
