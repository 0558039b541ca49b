//! Assigns each aggregate to a lane.

use sha2::{Digest as _, Sha256};

/// Returns the hash from which `lane_of` derives a lane.
///
/// The append statement applies the modulo, so a producer cannot use a stale lane count. `outbox_append` computes the
/// same hash in SQL, so it must be one that PostgreSQL has built in.
pub(crate) fn lane_hash(aggregate_type: &str, aggregate_id: &str) -> i64 {
    let digest = Sha256::new().chain_update(aggregate_type).chain_update(b"\0").chain_update(aggregate_id).finalize();
    digest.into_iter().take(3).fold(0_i64, |hash, byte| hash * 256 + i64::from(byte))
}

/// Returns the lane of an aggregate, or `None` if `lanes` is 0.
///
/// The lane is the top 24 bits of `SHA-256(aggregate_type ‖ 0x00 ‖ aggregate_id)` modulo `lanes`. This is part of the
/// stored format and is stable across versions and platforms. For an aggregate renamed with `formerly`, pass its
/// original name.
///
/// ```
/// assert_eq!(outbox_runtime::relay::lane_of("order", "42", 64), Some(28));
/// ```
#[cfg(feature = "relay")]
#[doc(alias = "shard")]
pub fn lane_of(aggregate_type: &str, aggregate_id: &str, lanes: u16) -> Option<u16> {
    u16::try_from(lane_hash(aggregate_type, aggregate_id).checked_rem(i64::from(lanes))?).ok()
}
