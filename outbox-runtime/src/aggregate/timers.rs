//! Schedules and cancels timers without a root.

use futures_util::future::BoxFuture;
use sea_orm::sea_query::ValueTuple;

use super::{
    ConnectionKind,
    error::SaveError,
    key,
    outgoing::{self, Outgoing, build_timers, check_may_append, timer_owner},
    pending::PendingTimer,
    save_transaction::{self, EventIds, SaveFailure},
};
use crate::{
    db::ConnectionRef,
    store::outbox::timers::{self, Timer},
};

/// Applies one change, and returns whether it has cancelled a timer.
pub(super) fn change<'t>(
    tx: ConnectionKind<'t>,
    aggregate: &'static str,
    sequence_name: &'static str,
    id: ValueTuple,
    timer: PendingTimer,
) -> BoxFuture<'t, Result<bool, SaveError>> {
    Box::pin(async move {
        let changes = key::encode(aggregate, id).and_then(|id| {
            check_may_append(tx, aggregate)?;
            #[cfg(feature = "testing")]
            if timer.event().is_some() {
                super::missing_events::cover(tx, aggregate, &id);
            }
            build_timers(aggregate, sequence_name, &[timer], &id)
        });
        let work = async move |tx: ConnectionRef<'_>| -> Result<bool, SaveFailure> {
            // The caller may already have written the row, so invalid input must fail the transaction.
            let changes = changes?;
            #[cfg(feature = "testing")]
            super::races::run(tx, &changes)
                .await
                .map_err(|source| SaveFailure::from_append(aggregate, source, None))?;
            let receipts =
                outgoing::store(aggregate, tx, vec![Outgoing { events: Vec::new(), timers: changes }]).await?;
            Ok(receipts.iter().any(|receipt| !receipt.cancelled_timers.is_empty()))
        };
        Ok(save_transaction::run(aggregate, tx, EventIds::appended(&[]), work).await?.0)
    })
}

pub(super) fn list<'t>(
    tx: ConnectionKind<'t>,
    aggregate: &'static str,
    sequence_name: &'static str,
    id: ValueTuple,
) -> BoxFuture<'t, Result<Vec<Timer>, SaveError>> {
    Box::pin(async move {
        let owner = timer_owner(aggregate, sequence_name, &key::encode(aggregate, id)?)?;
        timers::of_owner(&tx, &owner, "").await.map_err(|source| SaveError::Db { aggregate, source })
    })
}
