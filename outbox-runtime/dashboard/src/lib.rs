//! A web dashboard that shows parked events and repairs them.
//!
//! The pages are rendered on the server, work without JavaScript and load nothing from other hosts. All data comes from
//! the [`admin`](outbox_runtime::admin) API. Mount the dashboard in a program that links your event types, so that it
//! can redact, upcast and validate their payloads. Enable the feature for your database: `postgres`, `mysql` or
//! `sqlite`.
//!
//! ```
//! use axum::{Router, http::request::Parts};
//! use outbox_dashboard::{Access, Dashboard};
//!
//! /// Inserted into each request by the application's login middleware.
//! #[derive(Clone)]
//! struct User {
//!     name: String,
//!     is_on_call: bool,
//! }
//!
//! fn mount(app: Router, db: sea_orm::DatabaseConnection) -> Router {
//!     let dashboard = Dashboard::new(db, |request: &Parts| match request.extensions.get::<User>() {
//!         Some(user) if user.is_on_call => Access::repair(&user.name).with_reveal(),
//!         Some(user) => Access::read(&user.name),
//!         None => Access::denied(),
//!     });
//!     app.nest("/outbox", dashboard.router())
//! }
//! ```

// Without its own `postgres` feature, the dashboard would silently lose its statement timeout.
#[cfg(not(any(feature = "sqlite", feature = "postgres", feature = "mysql")))]
compile_error!("outbox-dashboard requires a database; enable its `sqlite`, `postgres` or `mysql` feature");

mod access;
mod audit;
mod catalogue;
mod consumers;
mod database;
mod events;
mod form;
mod gap;
mod groups;
mod html;
mod outcome;
mod overview;
mod page;
mod parked;
mod payload;
mod sagas;
mod server;
mod shards;
mod subscriptions;
mod timers;
mod trail;

pub use access::Access;
pub use server::{Dashboard, LocalServer};
