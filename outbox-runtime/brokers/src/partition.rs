//! Assignment of aggregates to partitions.

use xxhash_rust::xxh3::xxh3_64;

/// The number of partitions used by the NATS, RabbitMQ and Redis adapters. Kafka uses the topic's partitions instead.
///
/// The number is fixed so that publishers and consumers cannot disagree. It also limits how many instances of a
/// consumer can receive events concurrently.
pub const PARTITIONS: u16 = 32;

/// Returns the partition of an [ordering key's ID](outbox_runtime::event::OrderingKey::id): its `xxh3_64` hash modulo
/// [`PARTITIONS`].
///
/// The result is stable across versions and platforms.
///
/// ```
/// assert_eq!(outbox_brokers::partition_of("42"), 17);
/// ```
pub fn partition_of(id: &str) -> u16 {
    u16::try_from(xxh3_64(id.as_bytes()) % u64::from(PARTITIONS)).unwrap_or_default()
}
