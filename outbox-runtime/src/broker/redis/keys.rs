//! Redis key names.
//!
//! All keys start with the stream name in braces. This hash tag puts them in one cluster slot, as the scripts require.

/// Returns the key of a partition's stream.
pub(super) fn stream_key(stream: &str, partition: u16) -> String {
    format!("{{{stream}}}:{partition}")
}

/// The names from which a consumer group's keys are derived.
#[derive(Clone, Debug)]
pub(super) struct GroupKeys {
    pub(super) stream: String,
    pub(super) group: String,
}

impl GroupKeys {
    /// Returns the key of the sorted set of members, scored by lease expiry.
    pub(super) fn members(&self) -> String {
        format!("{{{}}}:{}:members", self.stream, self.group)
    }

    /// Returns the key of the hash that maps each partition to its owner.
    pub(super) fn owners(&self) -> String {
        format!("{{{}}}:{}:owners", self.stream, self.group)
    }
}
