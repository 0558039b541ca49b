//! The group that a source joins.
//!
//! Two consumers in one group would each receive only some aggregates, without any gap. They may have different
//! databases, so each adapter stores the group's owner in its broker: the consumer's name and inbox ID.

use std::fmt;

use outbox_runtime::transport::{ConsumerInfo, SourceError};

#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    /// Overrides the consumer's name.
    pub(super) explicit: Option<String>,
    consumer: Option<ConsumerInfo>,
}

impl Group {
    pub(super) fn set_consumer(&mut self, consumer: &ConsumerInfo) {
        self.consumer = Some(consumer.clone());
    }

    /// Returns `None` if the source is read without a consumer, which neither claims nor checks the group.
    pub(super) fn owner(&self) -> Option<String> {
        let ConsumerInfo { name, inbox_id, .. } = self.consumer.as_ref()?;
        (!inbox_id.is_empty()).then(|| format!("`{name}` of inbox {inbox_id}"))
    }

    pub(super) fn name(&self) -> &str {
        self.explicit.as_deref().or(self.consumer.as_ref().map(|consumer| &*consumer.name)).unwrap_or_default()
    }

    /// Returns the consumer's name, for log messages.
    #[cfg(any(feature = "aws", feature = "kafka", feature = "rabbitmq", feature = "redis"))]
    pub(super) fn consumer(&self) -> &str {
        self.consumer.as_ref().map_or_else(|| self.name(), |consumer| &*consumer.name)
    }

    /// Returns the time at which a new or lost group starts, or `None` if it starts at the oldest message.
    #[cfg(any(feature = "kafka", feature = "nats", feature = "redis"))]
    pub(super) fn started_at(&self) -> Option<chrono::DateTime<chrono::Utc>> {
        self.consumer.as_ref()?.started_at
    }

    /// Returns how many unacknowledged messages each partition should allow: 16, or 32 for a consumer that batches.
    #[cfg(any(feature = "nats", feature = "rabbitmq"))]
    pub(super) fn in_flight_per_partition(&self) -> u16 {
        let read_ahead = self.consumer.as_ref().map_or(0, |consumer| consumer.read_ahead);
        u16::try_from(read_ahead).unwrap_or(u16::MAX).div_ceil(crate::partition::PARTITIONS).max(16)
    }

    pub(super) fn check_named(&self) -> Result<(), SourceError> {
        if self.name().is_empty() {
            return Err(SourceError::fatal("the source has no group; call `Source::connect` with a consumer's name"));
        }
        Ok(())
    }

    /// Returns the error for a group that belongs to `owner`. `release` is the action that frees it.
    pub(super) fn conflict(&self, owner: &str, release: &str) -> SourceError {
        let consumer = self.owner().unwrap_or_default();
        SourceError::fatal(format!(
            "consumer {consumer} cannot use group `{self}`, which belongs to {owner}; use another group, or stop that \
             consumer and {release}"
        ))
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Returns `Now` only if the consumer's start has no time. Events may have been published since it started.
#[cfg(any(feature = "kafka", feature = "nats", feature = "redis"))]
pub(super) fn start_of(consumer: &ConsumerInfo) -> outbox_runtime::transport::StartFrom {
    if consumer.started_at.is_some() { outbox_runtime::transport::StartFrom::Beginning } else { consumer.start_from }
}
