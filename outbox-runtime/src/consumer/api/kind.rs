//! The options that each kind of [`ConsumerBuilder<K>`](crate::consumer::ConsumerBuilder) offers.
//!
//! | `K` | [`HasHandlers`] | [`HasTables`] | [`HasConcurrency`] |
//! | --- | --- | --- | --- |
//! | [`Consumer`](crate::Consumer) | Yes | No | Yes |
//! | [`Projection`](crate::Projection) | Yes | Yes | No |
//! | [`ByAggregate`] | Yes | Yes | Yes |
//! | [`Index`](crate::consumer::Index) | No | No | No |
//!
//! Only a function that configures several kinds needs to name these traits.

/// The kind of a projection after [`order_by_aggregate`](crate::consumer::ConsumerBuilder::order_by_aggregate).
#[derive(Debug)]
#[non_exhaustive]
pub struct ByAggregate;

/// A kind of reader that has handlers and middleware. An index has neither:
///
/// ```compile_fail,E0277
/// # use outbox_runtime::{consumer::Index, prelude::*};
/// # async fn audit(_: Envelope, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
/// fn search(index: ConsumerBuilder<Index>) -> ConsumerBuilder<Index> {
///     index.on(audit)
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot have handlers or middleware",
    label = "only for consumers and projections",
    note = "an index receives events in `ExternalIndex::affected`; add a consumer or projection for other work"
)]
pub trait HasHandlers: 'static {}

/// A kind of reader that declares tables and can rebuild them. An index does neither:
///
/// ```compile_fail,E0599
/// # use outbox_runtime::{consumer::Index, prelude::*};
/// fn search(index: ConsumerBuilder<Index>) -> ConsumerBuilder<Index> {
///     index.table("documents")
/// }
/// ```
///
/// ```compile_fail,E0599
/// # use outbox_runtime::{consumer::Index, prelude::*};
/// fn rebuild(index: ConsumerBuilder<Index>) {
///     let _ = index.version(2);
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not have the options of a projection",
    label = "only for projections",
    note = "use a projection to derive tables from events; an index needs no history, and is filled from the current rows"
)]
pub trait HasTables: HasHandlers {}

/// A kind of reader that can apply the events of several aggregates at once. A default projection cannot:
///
/// ```compile_fail,E0277
/// # use outbox_runtime::prelude::*;
/// fn revenue(projection: ProjectionBuilder) -> ProjectionBuilder {
///     projection.concurrency(4)
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no `concurrency`, because it applies one batch of events at a time",
    label = "only for consumers, and for projections after `order_by_aggregate()`",
    note = "use `batch_size`, or first call `order_by_aggregate()` on a projection that needs no order between aggregates"
)]
pub trait HasConcurrency: 'static {}
