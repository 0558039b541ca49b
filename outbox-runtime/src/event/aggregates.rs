//! A registry of the aggregates linked into the program.

/// Metadata that `#[aggregate]` registers for tools such as the schema lock.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {
/// let found = outbox_runtime::event::AggregateDescriptor::all().find(|aggregate| aggregate.name == "order");
/// assert!(found.is_some_and(|order| order.sequence_name == "order" && order.rust_path.ends_with("::Order")));
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AggregateDescriptor {
    /// The aggregate type stored with each event.
    pub name: &'static str,
    /// The aggregate's original name, which identifies its sequences across renames, or `outbox.shared.<name>`.
    pub sequence_name: &'static str,
    /// The Rust path of the root type, for diagnostics.
    pub rust_path: &'static str,
    /// The former names of an aggregate in a shared sequence.
    pub(crate) formerly: &'static [&'static str],
    /// Whether the aggregate is declared with `tenant`.
    pub(crate) requires_tenant: bool,
}

inventory::collect!(AggregateDescriptor);

impl AggregateDescriptor {
    #[doc(hidden)]
    pub const fn __new(name: &'static str, sequence_name: &'static str, rust_path: &'static str) -> Self {
        Self { name, sequence_name, rust_path, formerly: &[], requires_tenant: false }
    }

    #[doc(hidden)]
    pub const fn __formerly(self, formerly: &'static [&'static str]) -> Self {
        Self { formerly, ..self }
    }

    #[doc(hidden)]
    pub const fn __tenant(self) -> Self {
        Self { requires_tenant: true, ..self }
    }

    /// Returns all aggregates linked into the program, in unspecified order.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }
}

/// Returns the aggregate's name, followed by its former names if it is in a shared sequence.
#[cfg(feature = "_database")]
pub(crate) fn names_of(aggregate: &'static str, sequence_name: &str) -> Vec<&'static str> {
    let declared =
        AggregateDescriptor::all().filter(|known| (known.name, known.sequence_name) == (aggregate, sequence_name));
    std::iter::once(aggregate).chain(declared.flat_map(|known| known.formerly).copied()).collect()
}
