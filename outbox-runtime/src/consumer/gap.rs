//! Events that are missing before one that has come: who decides, and what.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use sea_orm::{DbErr, TransactionSession as _};

use super::{
    Gap, Missing, OrderPolicy,
    deliver::Deliver,
    failure::Failure,
    settled::{Cause, Failed, Known, Subject},
};
use crate::{
    db::{Tx, is_outage},
    store::inbox::{ParkReason, ParkState},
};

/// What becomes of an event behind a gap.
#[derive(Debug)]
pub(super) enum Decision {
    /// It waits for the missing ones.
    Wait,
    /// It is treated as the next.
    Continue,
    /// It waits for a repair.
    Reject(ParkState),
}

impl<H> Deliver<H> {
    /// Asks the policy about the event of this number, which is not the next.
    pub(super) async fn missing(
        &self,
        tx: &Tx,
        subject: &Subject,
        mark: i64,
        known: &Known,
    ) -> Result<Decision, Cause> {
        let code = match &self.order {
            OrderPolicy::Ordered | OrderPolicy::Ignore => return Ok(Decision::Wait),
            OrderPolicy::Reject => return Ok(reject(subject, mark)),
            OrderPolicy::Reconcile(code) => code,
        };
        if known.failed().is_some_and(|failed| failed.subject.event_id == subject.event_id) {
            // It went on, and that is what failed, or the code itself: the attempt is counted.
            return Ok(Decision::Continue);
        }
        let gap = Gap {
            aggregate_type: subject.aggregate_type.clone(),
            aggregate_id: subject.aggregate_id.clone(),
            last_applied: mark,
            found: subject.sequence,
        };
        // What it writes is kept only if the event goes on.
        let attempt = tx.savepoint().await?;
        let failure = match AssertUnwindSafe(async { (code.0)(gap, &attempt).await }).catch_unwind().await {
            // Our own statements follow, and must not be met by a failure that was swallowed.
            Ok(Ok(decision)) => match attempt.check_committable().await {
                Ok(()) => {
                    let (decision, ended) = match decision {
                        Missing::MadeUpFor => (Decision::Continue, attempt.commit().await),
                        Missing::Awaited => (Decision::Wait, attempt.rollback().await),
                        Missing::Lost => (reject(subject, mark), attempt.rollback().await),
                    };
                    return ended.map(|()| decision).map_err(|error| unended(subject, error));
                }
                Err(refusal) => Failure::Handler(Box::new(refusal)),
            },
            Ok(Err(error)) => Failure::Handler(error.into_inner()),
            Err(panic) => Failure::panicked(&*panic),
        };
        Err(Cause::Event(Failed { subject: subject.clone(), failure }))
    }
}

/// The server ends a connection that is silent for too long, which may be the code's doing.
fn unended(subject: &Subject, error: DbErr) -> Cause {
    if !is_outage(&error) {
        return error.into();
    }
    let failure = Failure::Handler(Box::new(error.clone()));
    Cause::Lost(Failed { subject: subject.clone(), failure }, error.into())
}

fn reject(subject: &Subject, mark: i64) -> Decision {
    let (wanted, found) = (mark.saturating_add(1), subject.sequence);
    let error = Some(format!("number {found} has come, and number {wanted} is missing"));
    Decision::Reject(ParkState { reason: ParkReason::Quarantined, attempts: 0, retry_after: None, error })
}
