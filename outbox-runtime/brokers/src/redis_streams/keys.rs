//! Redis key names.
//!
//! The stream name in braces is a hash tag, which puts all keys in one cluster slot, as the scripts require.

use crate::{group::Group, partition::PARTITIONS};

/// Returns the key of a partition's stream.
pub(super) fn stream_key(stream: &str, partition: u16) -> String {
    format!("{{{stream}}}:{partition}")
}

/// Returns the key of the random ID by which relays recognize the server.
pub(super) fn identity_key(stream: &str) -> String {
    format!("{{{stream}}}:identity")
}

/// The names from which a consumer group's keys are derived.
#[derive(Clone, Debug)]
pub(super) struct GroupKeys {
    pub(super) stream: String,
    pub(super) group: Group,
    /// If `false`, `stream` is the key of the only stream.
    pub(super) is_partitioned: bool,
}

impl GroupKeys {
    pub(super) fn partitions(&self) -> u16 {
        if self.is_partitioned { PARTITIONS } else { 1 }
    }

    pub(super) fn stream_key(&self, partition: u16) -> String {
        if self.is_partitioned { stream_key(&self.stream, partition) } else { self.stream.clone() }
    }

    /// Returns the key of the sorted set of members, scored by lease expiry.
    pub(super) fn members(&self) -> String {
        self.group_key("members")
    }

    /// Returns the key of the hash that maps each partition to its owner.
    pub(super) fn owners(&self) -> String {
        self.group_key("owners")
    }

    /// Returns the key of the string with the name of the group's consumer.
    pub(super) fn consumer(&self) -> String {
        self.group_key("consumer")
    }

    fn group_key(&self, name: &str) -> String {
        let Self { stream, group, .. } = self;
        if self.is_partitioned {
            format!("{{{stream}}}:{group}:{name}")
        } else if stream.contains('{') {
            // Keep the stream's own hash tag.
            format!("{stream}:{group}:{name}:tagged")
        } else {
            format!("{{{stream}}}:{group}:{name}:plain")
        }
    }
}
