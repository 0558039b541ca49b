//! A registry of the aggregates linked into the program.

/// Metadata that `#[aggregate]` registers for tools such as the schema lock.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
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
    /// Whether the aggregate is declared with `tenant = false`.
    pub(crate) ignores_tenant: bool,
    /// Whether the aggregate is declared with `changes(…)`.
    pub(crate) has_changes: bool,
}

inventory::collect!(AggregateDescriptor);

impl AggregateDescriptor {
    #[doc(hidden)]
    pub const fn __new(name: &'static str, sequence_name: &'static str, rust_path: &'static str) -> Self {
        Self {
            name,
            sequence_name,
            rust_path,
            formerly: &[],
            requires_tenant: false,
            ignores_tenant: false,
            has_changes: false,
        }
    }

    #[doc(hidden)]
    pub const fn __formerly(self, formerly: &'static [&'static str]) -> Self {
        Self { formerly, ..self }
    }

    #[doc(hidden)]
    pub const fn __tenant(self, tenant: bool) -> Self {
        Self { requires_tenant: tenant, ignores_tenant: !tenant, ..self }
    }

    #[doc(hidden)]
    pub const fn __changes(self) -> Self {
        Self { has_changes: true, ..self }
    }

    /// Returns all aggregates linked into the program, in unspecified order.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }
}

/// What the program declares about the tenants of an aggregate type.
#[cfg(feature = "_database")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tenancy {
    /// No `#[aggregate]` has this name. It may belong to a saga or to another program.
    Unknown,
    Undeclared,
    /// `tenant`
    Required,
    /// `tenant = false`
    Ignored,
    /// Two aggregates with this name have opposite declarations.
    Conflicting,
}

#[cfg(feature = "_database")]
impl Tenancy {
    pub(crate) fn of(aggregate: &str) -> Self {
        let declarations = AggregateDescriptor::all().filter(|known| known.name == aggregate);
        let merged = declarations
            .map(|known| (known.requires_tenant, known.ignores_tenant))
            .reduce(|one, other| (one.0 || other.0, one.1 || other.1));
        match merged {
            None => Self::Unknown,
            Some((false, false)) => Self::Undeclared,
            Some((true, false)) => Self::Required,
            Some((false, true)) => Self::Ignored,
            Some((true, true)) => Self::Conflicting,
        }
    }

    /// Returns the problem if an aggregate cannot be used with, or else without, a tenant.
    pub(crate) fn check(self, has_tenant: bool) -> Result<(), &'static str> {
        match self {
            Self::Required if !has_tenant => {
                Err("it requires a tenant; use `with_tenant`, or `--tenant` on the command line")
            }
            Self::Undeclared if has_tenant => Err(
                "it is used inside `with_tenant`, but declares no tenancy; add `tenant` to its `#[aggregate(…)]` if \
                 each one belongs to one tenant, or `tenant = false` if an ID names the same one for all tenants",
            ),
            Self::Conflicting => Err("its name is declared with both `tenant` and `tenant = false`; remove one"),
            _ => Ok(()),
        }
    }
}

/// Returns the aggregate's name, followed by its former names if it is in a shared sequence.
#[cfg(feature = "_database")]
pub(crate) fn names_of(aggregate: &'static str, sequence_name: &str) -> Vec<&'static str> {
    let declared =
        AggregateDescriptor::all().filter(|known| (known.name, known.sequence_name) == (aggregate, sequence_name));
    std::iter::once(aggregate).chain(declared.flat_map(|known| known.formerly).copied()).collect()
}
