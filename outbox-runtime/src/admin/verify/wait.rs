//! Examines undecided events again until they have arrived or can no longer arrive.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    barrier::Barrier,
    report::Report,
    scan::{Awaited, Scan},
    sides::Subject,
};
use crate::{admin::error::AdminError, store::stats::verify as store};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for any change if neither a barrier nor a retry is expected.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// Waits for at most `limit`, but always checks once. Leaves the events that remain undecided in `scans`.
pub(super) async fn until_decided(
    subject: &Subject,
    scans: &mut [Scan<'_>],
    barriers: &mut [Barrier<'_>],
    limit: Duration,
    report: &mut Report,
) -> Result<(), AdminError> {
    let Subject { db, name, .. } = subject;
    let started_at = Instant::now();
    let mut changed_at = Instant::now();
    let mut awaited = list_awaited(scans, store::count_late(db, name).await?);
    while !awaited.is_empty() {
        // These reads precede the examination, which therefore sees the result of all work that they show as done.
        let outlook = store::outlook(db, name, limit.saturating_sub(started_at.elapsed())).await?;
        for barrier in &mut *barriers {
            barrier.advance(outlook.may_drain).await?;
        }
        for scan in &mut *scans {
            scan.recheck(barriers, report).await?;
        }
        let remaining = list_awaited(scans, store::count_late(db, name).await?);
        if remaining != awaited {
            (awaited, changed_at) = (remaining, Instant::now());
        }
        let can_change = awaited.iter().any(|cause| match cause {
            Awaited::Barrier => true,
            // An event that has just been parked is not in the outlook.
            Awaited::Retry => outlook.will_retry || changed_at.elapsed() < INTERVAL,
            Awaited::Publication | Awaited::Arrival => changed_at.elapsed() < IDLE_LIMIT,
        });
        let left = limit.saturating_sub(started_at.elapsed());
        if !outlook.is_active || !can_change {
            break;
        }
        if left.is_zero() {
            report.timed_out_after = Some(limit);
            break;
        }
        sleep(INTERVAL.min(left)).await;
    }
    Ok(())
}

fn list_awaited(scans: &[Scan<'_>], late: u64) -> Vec<Awaited> {
    let events = scans.iter().flat_map(Scan::undecided);
    events.map(|event| event.awaited).chain((late > 0).then_some(Awaited::Retry)).collect()
}
