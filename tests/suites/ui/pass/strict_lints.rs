//! Generated code must compile under strict lints.

#![deny(missing_docs, missing_debug_implementations, unreachable_pub, unused_qualifications, unused_must_use)]
#![deny(elided_lifetimes_in_paths, single_use_lifetimes, unused_results, let_underscore_drop)]
#![deny(clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![deny(clippy::missing_docs_in_private_items, clippy::missing_errors_doc, clippy::must_use_candidate)]

use outbox_runtime::{BoxError, DomainEvent, EventContext, EventSet, aggregate};
use schemars::JsonSchema;
use sea_orm::entity::prelude::*;
use serde::{Deserialize, Serialize};

use crate::nested_children::{board, card, list};

/// The door was opened.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "strict.opened", version = 1)]
pub struct StrictOpened {}

/// The door was closed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "strict.closed", version = 1)]
pub struct StrictClosed {}

/// Generated code must not `allow` a forbidden lint, and older versions inherit the event's `allow` attributes.
pub mod sealed {
    #![forbid(missing_docs)]
    #![deny(nonstandard_style)]

    use outbox_runtime::DomainEvent;
    use schemars::JsonSchema;
    use serde::{Deserialize, Serialize};

    /// The door was sealed.
    #[allow(non_snake_case, reason = "another program reads it by this name")]
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "strict.sealed", version = 2)]
    #[changed(in = 2, added(by = String::new()), removed(colour: String))]
    pub struct StrictSealed {
        /// The number on the seal.
        pub sealNumber: u32,
        /// The actor.
        pub by: String,
    }
}

/// Unused older versions of a private event and removed fields must not trigger `dead_code`.
pub mod hidden {
    #![forbid(dead_code, unused_variables)]

    use outbox_runtime::{BoxError, DomainEvent, EventContext};
    use schemars::JsonSchema;
    use serde::{Deserialize, Serialize};

    /// The hinges were fitted.
    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "strict.hinged", version = 4)]
    #[changed(in = 2, json = counted)]
    #[changed(in = 3, removed(colour: String))]
    #[changed(in = 4, removed(maker: String), with = oiled)]
    struct StrictHinged {
        /// The number of hinges.
        hinges: u8,
    }

    /// Upcasts version 1, which has no hinge count.
    #[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
    fn counted(_: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
        Ok(serde_json::json!({ "hinges": 2, "colour": "", "maker": "" }))
    }

    /// Corrects the hinge count of version 3.
    #[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
    fn oiled(old: StrictHingedV3, _: &EventContext) -> Result<StrictHinged, BoxError> {
        Ok(StrictHinged { hinges: old.hinges.saturating_add(1) })
    }
}

/// A retired event that is split into two.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "strict.toggled", version = 1, retired)]
pub struct StrictToggled {}

/// The door was locked.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "strict.locked", version = 4)]
#[changed(in = 2, added(times = 1))]
#[changed(in = 3, renamed(name => by), removed(reason: Option<String>))]
#[changed(in = 4, with = turned)]
pub struct StrictLocked {
    /// The actor.
    pub by: String,
    /// How often the key was turned.
    pub times: u8,
}

/// Corrects the turn count of version 3.
#[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
fn turned(old: StrictLockedV3, _: &EventContext) -> Result<StrictLockedV4, BoxError> {
    Ok(StrictLockedV4 { by: old.by, times: old.times.saturating_add(1) })
}

/// The row.
#[aggregate(root = Strict, name = "strict", events(StrictOpened), reads(StrictClosed), version = version)]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "strict")]
pub struct Model {
    /// The key.
    #[sea_orm(primary_key)]
    pub id: i64,
    /// Incremented on every save.
    pub version: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// A user-defined event set.
#[derive(Debug, EventSet)]
#[event(split(StrictToggled, with = toggled))]
pub enum StrictSet {
    /// Opened.
    Opened(StrictOpened),
    /// Closed.
    Closed(StrictClosed),
}

/// Splits a toggle into an open and a close event.
#[allow(clippy::unnecessary_wraps, reason = "required split signature")]
fn toggled(_: StrictToggled, _: &EventContext) -> Result<Vec<StrictSet>, BoxError> {
    Ok(vec![StrictOpened {}.into(), StrictClosed {}.into()])
}

/// A root with every kind of field.
#[aggregate(name = "strict_board", generated(views))]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrictBoard {
    /// The row.
    row: board::Model,
    /// The children.
    #[children(order_column = rank)]
    lists: Vec<StrictList>,
    /// A value that is not stored.
    #[transient]
    pub note: String,
}

/// A child with children.
#[derive(Clone, Debug, PartialEq, Eq, aggregate::Child)]
pub struct StrictList {
    /// The row.
    row: list::Model,
    /// The only child.
    #[children(generated(rank))]
    card: Option<card::Model>,
}
