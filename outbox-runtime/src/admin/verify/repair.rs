//! Sends missing events as a replay.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::{sync::watch, time::timeout};

use super::error::VerifyError;
use crate::{
    replay::{Gaps, OnBadEvent, Replay, Selection},
    transport::BoxPublisher,
};

/// The number of ranges per replay. Each adds a condition to the replay's query.
pub(super) const MAX_RANGES: usize = 100;
/// A replay waits for its broker indefinitely, but a scheduled job must end.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);

/// Redelivers ranges of the sequences named `name` to `consumer`, and returns the number of events.
pub(super) async fn redeliver(
    db: &DatabaseConnection,
    publisher: &BoxPublisher,
    consumer: &str,
    name: &str,
    ranges: Vec<(String, i64, i64)>,
) -> Result<u64, VerifyError> {
    let (sent, mut progress) = watch::channel(0_u64);
    let selection = Selection::ranges(name, ranges).recipient(consumer);
    // Like the relay, this leaves it to consumers to reject a payload.
    let replay = Replay::publish(db.clone(), selection, publisher.clone())
        .gaps(Gaps::Accept)
        .on_undecodable(OnBadEvent::Continue)
        .on_progress(move |progress| {
            sent.send_if_modified(|sent| std::mem::replace(sent, progress.sent) != progress.sent);
        });
    let stalled = async move { while matches!(timeout(STALL_TIMEOUT, progress.changed()).await, Ok(Ok(()))) {} };
    let outcome = replay.run_until(stalled).await.map_err(|error| VerifyError::Repair(Box::new(error)))?;
    if outcome.was_stopped { Err(VerifyError::RepairStalled) } else { Ok(outcome.sent) }
}
