//! Assignment of aggregates to partitions.

use xxhash_rust::xxh3::xxh3_64;

/// The number of partitions used by the NATS, RabbitMQ and Redis adapters. Kafka uses the topic's partitions instead.
///
/// The number is fixed so that publishers and consumers cannot disagree. It also limits how many instances of a
/// consumer can receive events concurrently.
pub const PARTITIONS: u16 = 32;

/// Returns an aggregate's partition: the `xxh3_64` hash of its ID modulo [`PARTITIONS`].
///
/// The result is stable across versions and platforms. The aggregate type is not hashed, so renaming it does not change
/// the partition.
///
/// ```
/// assert_eq!(outbox_runtime::partition_of("42"), 17);
/// ```
pub fn partition_of(aggregate_id: &str) -> u16 {
    u16::try_from(xxh3_64(aggregate_id.as_bytes()) % u64::from(PARTITIONS)).unwrap_or_default()
}
