//! Which lanes this relay holds, and until when it may send on them.

use std::{collections::BTreeMap, time::Duration};

use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::operation::in_time;
use crate::{
    db::StoreError,
    fault::{Breakage, FaultPoint, is_broken, reach},
    store::outbox::lanes::{Lanes, Lease},
};

/// A lane that this relay holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub(super) fence: i64,
    /// Sending is allowed before this instant. It was taken before the claim or renewal was sent, so the
    /// database's lease ends later whatever the network did.
    pub(super) send_until: Instant,
    /// More than our share: it is emptied, then released.
    pub(super) draining: bool,
}

/// What a round of renewing and claiming found.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) live_relays: u64,
    /// Every lane that is ours now.
    pub(super) held: BTreeMap<i16, Held>,
    /// Lanes whose fence has moved.
    pub(super) lost: Vec<i16>,
    /// Fewer lanes than our share: look again soon.
    pub(super) wants_more: bool,
    /// Why no more were claimed, if that has failed.
    pub(super) unclaimed: Option<StoreError>,
}

/// How lanes are shared.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) lanes: u16,
    pub(super) ttl: Duration,
    /// Held back from the lease for what a send still needs after its check.
    pub(super) margin: Duration,
}

/// Renews what is held, claims up to the share, and marks the surplus as draining.
///
/// `unsettled` lanes are not claimed: sends of an older lease are still in flight there.
pub(super) async fn round(
    table: &Lanes,
    terms: Terms,
    mut held: BTreeMap<i16, Held>,
    mut unsettled: Vec<i16>,
    accept: bool,
) -> Result<Round, StoreError> {
    let before = Instant::now();
    let send_until = before + terms.ttl.saturating_sub(terms.margin);
    let live_relays = table.heartbeat().await?;
    let renewed = table.renew(&leases(&held)).await?;
    let mut lost = Vec::new();
    held.retain(|lane, lease| {
        let ours = renewed.contains(lane) || is_broken(Breakage::NoFence);
        if ours {
            lease.send_until = send_until;
        } else {
            lost.push(*lane);
        }
        ours
    });
    let share = usize::try_from(u64::from(terms.lanes).div_ceil(live_relays.max(1))).unwrap_or(usize::MAX);
    let mut missing = share.saturating_sub(held.len());
    if held.len() <= share {
        // What was to be drained is wanted again.
        for lease in held.values_mut() {
            lease.draining = false;
        }
    } else {
        let surplus = held.len() - share;
        for (nth, lease) in held.values_mut().rev().enumerate() {
            lease.draining = nth < surplus;
        }
    }
    let mut unclaimed = None;
    if accept && missing > 0 {
        let before = Instant::now();
        let send_until = before + terms.ttl.saturating_sub(terms.margin);
        // What was sent under a lease that has just been lost may still be on its way.
        unsettled.extend(&lost);
        // An argument is kept twice.
        let claiming = claim(table, missing, &unsettled).boxed();
        let claimed = if held.is_empty() {
            claiming.await?
        } else {
            // What was renewed stands, whatever comes of this. It ends in time for the next renewal.
            in_time(terms.ttl / 3, claiming).await.unwrap_or_else(|error| {
                unclaimed = Some(error);
                Vec::new()
            })
        };
        missing -= claimed.len().min(missing);
        for Lease { lane, fence } in claimed {
            held.insert(lane, Held { fence, send_until, draining: false });
        }
    }
    Ok(Round { live_relays, held, lost, wants_more: accept && missing > 0, unclaimed })
}

async fn claim(table: &Lanes, most: usize, except: &[i16]) -> Result<Vec<Lease>, StoreError> {
    reach(FaultPoint::BeforeClaim).await?;
    let claimed = table.claim(most, except).await?;
    reach(FaultPoint::AfterClaim).await?;
    Ok(claimed)
}

pub(super) fn leases(held: &BTreeMap<i16, Held>) -> Vec<Lease> {
    held.iter().map(|(lane, held)| Lease { lane: *lane, fence: held.fence }).collect()
}
