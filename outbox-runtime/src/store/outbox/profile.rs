//! What a relay records in its heartbeat, so that a relay of another service can be recognized.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::event::AggregateDescriptor;

/// The kind of a broker, and the name of its topic, stream or exchange if all events use the same one.
type Broker = (String, Option<String>);

/// The content of `outbox_relays.profile`. An empty list means that the value is unknown.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RelayProfile {
    outbox_name: Option<String>,
    brokers: Vec<Broker>,
    /// The sequence names of the program's aggregates, which survive renames.
    aggregates: BTreeSet<String>,
}

impl RelayProfile {
    pub(crate) fn new(outbox_name: Option<String>, brokers: Vec<Broker>) -> Self {
        let aggregates = AggregateDescriptor::all().map(|aggregate| aggregate.sequence_name.to_owned()).collect();
        Self { outbox_name, brokers, aggregates }
    }

    /// Returns the evidence that `other` belongs to another service, as the end of a sentence about that relay.
    ///
    /// A deployment may add or remove a route or an aggregate, so only lists with nothing in common count.
    pub(super) fn conflict(&self, other: &Self, uses_broker: bool) -> Option<String> {
        if let (Some(ours), Some(theirs)) = (&self.outbox_name, &other.outbox_name) {
            return (ours != theirs).then(|| format!("has the outbox name `{theirs}`, not `{ours}`"));
        }
        let is_common = |ours: &Broker| other.brokers.iter().any(|theirs| may_be_same(ours, theirs));
        if let (Some(ours), Some(theirs)) = (self.brokers.first(), other.brokers.first())
            && !self.brokers.iter().any(is_common)
        {
            return Some(format!("publishes this outbox to {}, not to {}", describe(theirs), describe(ours)));
        }
        // The database transport delivers every event to every subscription, whichever relay publishes it.
        let is_unrelated = uses_broker && !self.aggregates.is_empty() && self.aggregates.is_disjoint(&other.aggregates);
        let theirs = other.aggregates.first().filter(|_| is_unrelated)?;
        Some(format!("belongs to a program that has only other aggregates, such as `{theirs}`"))
    }
}

fn may_be_same(a: &Broker, b: &Broker) -> bool {
    a.0 == b.0 && (a.1.is_none() || b.1.is_none() || a.1 == b.1)
}

fn describe((kind, name): &Broker) -> String {
    name.as_ref().map_or_else(|| kind.clone(), |name| format!("`{name}` on {kind}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(aggregates: &[&str]) -> RelayProfile {
        RelayProfile { aggregates: aggregates.iter().map(|&name| name.to_owned()).collect(), ..RelayProfile::default() }
    }

    #[test]
    fn programs_conflict_only_without_a_common_aggregate() {
        let shop = program(&["order", "cart"]);
        assert!(shop.conflict(&program(&["invoice"]), true).is_some());
        assert_eq!(shop.conflict(&program(&["invoice"]), false), None);
        assert_eq!(shop.conflict(&program(&["invoice", "order"]), true), None);
        // A standalone relay has no aggregates.
        assert_eq!((shop.conflict(&program(&[]), true), program(&[]).conflict(&shop, true)), (None, None));
    }
}
