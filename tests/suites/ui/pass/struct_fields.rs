//! Roots for entities in another module, without any of SeaORM's or serde's names in scope.

use outbox_runtime::{
    Tx, aggregate,
    aggregate::{Aggregate, AggregateExt as _, KeyOf, LoadError},
};

use crate::children::{self as cart, line};

/// No derive is required.
#[aggregate(name = "line", events(cart::LineAdded))]
#[allow(missing_debug_implementations)]
#[must_use = "replaces the generated attribute"]
pub struct CartLine {
    r#ref: line::Model,
}

/// The markers decide the roles of the fields, whatever their names and order.
#[aggregate(name = "trolley")]
#[derive(Debug)]
pub struct Trolley {
    #[children]
    row: Option<line::Model>,
    #[transient]
    pub model: Vec<line::Model>,
    state: cart::Model,
}

/// A derive that does not construct the root also works above the attribute.
#[derive(Debug)]
#[aggregate(name = "purse", formerly = "wallet", version = row_version)]
pub struct Purse {
    row: super::version::Model,
}

type CartRow = cart::Model;
type Lines = Vec<line::Model>;

#[aggregate(name = "aliased", version = revision, generated(owner))]
#[derive(Debug)]
pub struct Aliased {
    cart: CartRow,
    #[children(generated(sku))]
    lines: Lines,
}

#[aggregate(name = "conditional")]
#[derive(Debug)]
pub struct Conditional {
    row: cart::Model,
    #[cfg(false)]
    #[children(order_column = missing)]
    pub lines: Vec<line::Model>,
    #[cfg(true)]
    #[children(generated(sku))]
    pub lines: Vec<line::Model>,
    #[cfg(false)]
    #[transient]
    cache: Missing,
}

/// The future of a locking load must be `Send`, so that callers can spawn it.
pub fn load(tx: &Tx, id: KeyOf<Trolley>) -> impl Future<Output = Result<Trolley, LoadError>> + Send {
    Trolley::load(tx, id)
}

pub async fn load_any<A: Aggregate>(tx: &Tx, id: KeyOf<A>) -> Result<A, LoadError> {
    A::load(tx, id).await
}

/// The future of a generic load must be `Send` too.
pub fn load_line(tx: &Tx) -> impl Future<Output = Result<CartLine, LoadError>> + Send {
    load_any::<CartLine>(tx, 1)
}
