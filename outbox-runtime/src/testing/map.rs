//! Draws the aggregates, events and consumers of services as a Mermaid flowchart.

use std::{collections::BTreeSet, fmt};

use crate::{
    consumer::base::config::KindConfig,
    event::{ANY_EVENT_TYPE, AggregateDescriptor, EventDescriptor, Reader, changes::CHANGED_EVENT, emitted_structs},
    service::ServiceBuilder,
};

/// A map of aggregates, events, consumers, projections and sagas. `Display` formats it as a
/// [Mermaid](https://mermaid.js.org) flowchart, in a stable order. Runs no queries.
///
/// The aggregates are those linked into the program. The map cannot show which of them a handler saves.
///
/// ```
/// use outbox_runtime::{ServiceBuilder, testing::EventMap};
///
/// fn draw(shop: &ServiceBuilder, billing: &ServiceBuilder) -> std::io::Result<()> {
///     std::fs::write("events.mmd", EventMap::new(shop).service(billing).to_string())
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use = "call `to_string`"]
#[doc(alias("mermaid", "diagram", "topology"))]
pub struct EventMap {
    consumers: BTreeSet<Node>,
    edges: BTreeSet<(Node, Node)>,
    /// These edges are drawn only if the map has the former name for another reason.
    former_edges: BTreeSet<(Node, Node)>,
    modules: Vec<String>,
}

impl EventMap {
    /// Creates the map of `service`.
    pub fn new(service: &ServiceBuilder) -> Self {
        Self { consumers: BTreeSet::new(), edges: BTreeSet::new(), former_edges: BTreeSet::new(), modules: Vec::new() }
            .service(service)
    }

    /// Adds the consumers, projections and sagas of another service. Equal names share a node.
    pub fn service(mut self, service: &ServiceBuilder) -> Self {
        for consumer in service.consumers() {
            let (config, readers) = consumer.outline();
            let kind = match config.kind {
                KindConfig::Consumer(_) => Kind::Consumer,
                KindConfig::Projection(_) => Kind::Projection,
                KindConfig::Index { .. } => Kind::Index,
            };
            self.add_readers(&Node::new(kind, consumer.name()), readers);
            for saga in config.sagas() {
                let node = Node::new(Kind::Saga, saga.name());
                self.add_readers(&node, saga.readers());
                let events = saga.emitted_structs().iter().copied().filter_map(Node::of_struct);
                self.edges.extend(events.map(|event| (node.clone(), event)));
            }
        }
        self
    }

    /// Shows only the aggregates in a crate or module, such as `my_service`. Repeat the call to select several.
    pub fn within(mut self, module: &str) -> Self {
        self.modules.push(format!("{module}::"));
        self
    }

    fn add_readers(&mut self, node: &Node, readers: &[Reader]) {
        for reader in readers {
            self.consumers.insert(node.clone());
            let structs = reader.type_names.iter().copied().filter_map(EventDescriptor::of_struct);
            let former: Vec<_> = structs.flat_map(|(event, _)| event.formerly).copied().collect();
            for name in &reader.event_types {
                let edges = if former.contains(name) { &mut self.former_edges } else { &mut self.edges };
                edges.insert((Node::new(Kind::Event, name), node.clone()));
            }
        }
    }
}

impl fmt::Display for EventMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_selected = |path: &str| self.modules.is_empty() || self.modules.iter().any(|one| path.starts_with(one));
        let mut edges = self.edges.clone();
        for (name, type_name) in emitted_structs() {
            if AggregateDescriptor::all().any(|root| root.name == name && is_selected(root.rust_path)) {
                edges.extend(Node::of_struct(type_name).map(|event| (Node::new(Kind::Aggregate, name), event)));
            }
        }
        for root in AggregateDescriptor::all().filter(|root| root.has_changes && is_selected(root.rust_path)) {
            edges.insert((Node::new(Kind::Aggregate, root.name), Node::new(Kind::Event, CHANGED_EVENT)));
        }
        let mut nodes = self.consumers.clone();
        nodes.extend(edges.iter().flat_map(|(from, to)| [from.clone(), to.clone()]));
        edges.extend(self.former_edges.iter().filter(|(event, _)| nodes.contains(event)).cloned());
        writeln!(f, "flowchart LR")?;
        for node in &nodes {
            writeln!(f, "    {}{}", node.id(), node.shape())?;
        }
        edges.iter().try_for_each(|(from, to)| writeln!(f, "    {} --> {}", from.id(), to.id()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Kind {
    Aggregate,
    Event,
    Consumer,
    Projection,
    Index,
    Saga,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    kind: Kind,
    name: String,
}

impl Node {
    fn new(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }

    fn of_struct(type_name: &str) -> Option<Self> {
        EventDescriptor::of_struct(type_name).map(|(event, _)| Self::new(Kind::Event, event.event_type))
    }

    /// Derives the ID from the name, so that a new node changes no other line of a snapshot.
    fn id(&self) -> String {
        let kind: &str = self.kind.into();
        let escape = |c: char| match c {
            '.' => "_".to_owned(),
            '_' => "__".to_owned(),
            _ if c.is_ascii_alphanumeric() && c != 'X' => c.to_string(),
            _ => format!("X{:x}X", u32::from(c)),
        };
        format!("{kind}_{}", self.name.chars().map(escape).collect::<String>())
    }

    fn shape(&self) -> String {
        let escape = |c: char| {
            if c.is_alphanumeric() || "._- ".contains(c) { c.to_string() } else { format!("#{};", u32::from(c)) }
        };
        let name: String = self.name.chars().map(escape).collect();
        match self.kind {
            Kind::Aggregate => format!("[\"aggregate {name}\"]"),
            Kind::Event if self.name == ANY_EVENT_TYPE => "([\"all events\"])".to_owned(),
            Kind::Event => format!("([\"{name}\"])"),
            Kind::Consumer => format!("[[\"consumer {name}\"]]"),
            Kind::Projection => format!("[(\"projection {name}\")]"),
            Kind::Index => format!("[(\"index {name}\")]"),
            Kind::Saga => format!("{{{{\"saga {name}\"}}}}"),
        }
    }
}
