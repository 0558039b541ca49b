//! What a consumer is told at build time about order, and about events that it does not know.

use std::{fmt, pin::Pin, sync::Arc};

use super::HandlerError;
use crate::db::Tx;

/// What a consumer does with events that arrive out of order, which happens if a broker or a producer has lost some, or if
/// several runs are given events of one aggregate.
///
/// The first event seen of an aggregate sets its mark, so nothing is missing before it. An event at or below the mark that was
/// never seen is parked as a conflict by all of them but `Ignore`.
///
/// ```
/// use outbox_runtime::OrderPolicy;
///
/// assert_eq!(OrderPolicy::default(), OrderPolicy::Ordered);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderPolicy {
    /// An event waits, parked, for the missing one before it, and later ones of its aggregate wait behind it. After
    /// [`Consumer::gap_alarm`](crate::Consumer::gap_alarm) somebody is told.
    #[default]
    Ordered,
    /// An event behind a gap is quarantined at once, and later ones of its aggregate wait behind it. If the missing one arrives
    /// after all it is applied; the quarantined one still waits for a repair
    /// ([`admin::parked`](crate::admin::parked)). For aggregates of which a gap means that somebody has to look.
    Reject,
    /// Code of yours says what to do: see [`OrderPolicy::reconcile`].
    Reconcile(Reconcile),
    /// **Order is lost.** Each event is applied when it comes, unless the inbox knows it, and a failed one is tried again
    /// without keeping later ones waiting. For handlers to which order does not matter, such as counters.
    ///
    /// The position of an aggregate is the highest number seen, and tells no duplicates: only the inbox does. So a duplicate
    /// that comes after the [`inbox_retention`](crate::Consumer::inbox_retention) **is applied again**. Events are not applied in
    /// batches. Back to another policy: what is still parked is a conflict then.
    Ignore,
}

/// What is to become of an event before which others are missing.
///
/// ```
/// use outbox_runtime::Missing;
///
/// fn decide(is_state_known: bool) -> Missing {
///     if is_state_known { Missing::MadeUpFor } else { Missing::Awaited }
/// }
/// # assert_eq!(decide(true), Missing::MadeUpFor);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// What they would have changed is written, or does not matter: this event is applied now, in the same transaction.
    /// Should they arrive, they are conflicts.
    MadeUpFor,
    /// They are waited for, as by [`OrderPolicy::Ordered`]. The code is asked once more when the time of the alarm has come.
    Awaited,
    /// The event is quarantined, as by [`OrderPolicy::Reject`].
    Lost,
}

/// Events of an aggregate that are missing.
///
/// ```
/// fn count(gap: &outbox_runtime::Gap) -> i64 {
///     gap.found - gap.last_applied - 1
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The aggregate's `name`.
    pub aggregate_type: String,
    /// Its encoded primary key.
    pub aggregate_id: String,
    /// The number of its last event that was applied.
    pub last_applied: i64,
    /// The number of the event that has come.
    pub found: i64,
}

/// The future that the code for [`OrderPolicy::reconcile`] returns.
pub type Reconciling<'t> = Pin<Box<dyn Future<Output = Result<Missing, HandlerError>> + Send + 't>>;

/// Code that decides about gaps. Two are equal if they are clones.
///
/// ```
/// use outbox_runtime::{Missing, OrderPolicy};
///
/// let policy = OrderPolicy::reconcile(|_, _| Box::pin(async { Ok(Missing::Awaited) }));
/// assert_eq!(policy, policy.clone());
/// ```
#[derive(Clone)]
pub struct Reconcile(pub(super) Arc<Code>);

type Code = dyn for<'t> Fn(Gap, &'t Tx) -> Reconciling<'t> + Send + Sync;

impl PartialEq for Reconcile {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Reconcile {}

impl fmt::Debug for Reconcile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reconcile").finish_non_exhaustive()
    }
}

impl OrderPolicy {
    /// When events are missing before one that has come, `code` is told of the gap, inside the transaction that would apply
    /// it. It can write what the missing ones would have changed, such as a state fetched from the producer, and decides.
    ///
    /// The aggregate is locked meanwhile. If the code fails, so does the attempt at the event: it is parked and tried again
    /// later, and the code is asked again. What it has written is committed with the event, or not at all. So it may be asked
    /// more than once, and is asked twice where the event needs [`calls`](crate::Consumer::calls).
    ///
    /// ```
    /// use outbox_runtime::{Consumer, Missing, OrderPolicy};
    /// use sea_orm::{ConnectionTrait as _, sea_query::{Expr, ExprTrait as _, Query}};
    ///
    /// fn build(db: sea_orm::DatabaseConnection) -> Consumer {
    ///     Consumer::builder(db, "stock").order(OrderPolicy::reconcile(|gap, tx| {
    ///         Box::pin(async move {
    ///             let Some(count) = ask_producer(&gap.aggregate_id).await? else { return Ok(Missing::Awaited) };
    ///             let by_id = Expr::col("id").eq(gap.aggregate_id.as_str());
    ///             tx.execute(Query::update().table("stock").value("count", count).and_where(by_id)).await?;
    ///             Ok(Missing::MadeUpFor)
    ///         })
    ///     }))
    /// }
    /// # async fn ask_producer(_: &str) -> Result<Option<i64>, std::io::Error> { Ok(None) }
    /// ```
    pub fn reconcile(code: impl for<'t> Fn(Gap, &'t Tx) -> Reconciling<'t> + Send + Sync + 'static) -> Self {
        Self::Reconcile(Reconcile(Arc::new(code)))
    }
}

/// What a consumer does with an event of a type that no handler's set knows.
///
/// ```
/// use outbox_runtime::{Consumer, UnknownTypes};
///
/// fn strict(db: sea_orm::DatabaseConnection) -> Consumer {
///     // All that this topic carries concerns us: an unknown type means that a producer was deployed before us.
///     Consumer::builder(db, "billing").unknown_types(UnknownTypes::Park)
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnknownTypes {
    /// It is none of this consumer's business: counted ([`ConsumerStatus::ignored`](crate::ConsumerStatus::ignored)), and
    /// its aggregate goes on. A handler that learns the type later does not get it.
    #[default]
    Skip,
    /// It is parked like an event of a newer version, and later events of its aggregate wait behind it, until a program of
    /// this name knows the type. See [`Consumer::upgrade_wait`](crate::Consumer::upgrade_wait).
    Park,
}
