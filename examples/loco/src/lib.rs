//! A Loco application that creates a kitchen ticket whenever an order is placed or changed.
//!
//! Run `cargo loco start` in this directory, and then:
//!
//! ```console
//! curl localhost:5150/api/orders --json '{"dish": "soup"}'
//! curl localhost:5150/api/tickets
//! ```

pub mod app;
pub mod consumers;
pub mod controllers;
pub mod initializers;
pub mod migration;
pub mod models;
