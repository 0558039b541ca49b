//! Describes the readers of a service to the schema lock.

use std::collections::{BTreeMap, BTreeSet};

use super::handle::ServiceBuilder;
use crate::{
    consumer::{
        ConsumerBuilder,
        base::config::{Config, KindConfig},
    },
    schema::{DeclaredReader, ReaderKind, ReaderShape, Readers},
    transport::StartFrom,
};

impl From<&ServiceBuilder> for Readers {
    fn from(service: &ServiceBuilder) -> Self {
        Self(service.consumers().map(describe).collect())
    }
}

fn describe(reader: &ConsumerBuilder) -> DeclaredReader {
    let (config, event_types) = reader.declaration();
    let mut tables = BTreeMap::<_, BTreeSet<_>>::new();
    let (kind, version) = match &config.kind {
        KindConfig::Consumer(_) => (ReaderKind::Consumer, None),
        KindConfig::Projection(options) => {
            tables.extend(options.tables.iter().map(|table| (table.to_string(), BTreeSet::new())));
            for (table, column) in &options.columns {
                tables.entry(table.to_string()).or_default().insert(column.clone());
            }
            (ReaderKind::Projection, Some(options.version))
        }
        KindConfig::Index { revision } => (ReaderKind::Index, Some(*revision)),
    };
    let starts_now = kind == ReaderKind::Consumer && config.start_from() == Some(StartFrom::Now);
    let missable_types =
        event_types.iter().copied().filter(|name| starts_now && !only_continues_sagas(config, name)).collect();
    DeclaredReader {
        stored_name: reader.first_name().to_owned(),
        shape: ReaderShape { kind, version, handles: event_types.into_iter().map(str::to_owned).collect(), tables },
        dropped_types: config.dropped_types.clone(),
        has_start: config.start_from().is_some(),
        missable_types,
        saga_events: config.sagas().iter().flat_map(|saga| saga.emitted_structs()).copied().collect(),
        allows_log_expiry: config.is_projection() && !config.keeps_log(),
        rebuild_obstacle: config
            .atomic_obstacle()
            .filter(|_| config.is_projection() && !config.allows_incomplete_rebuild()),
        refusal: reader.missing_erasure_choice(),
    }
}

/// Returns whether sagas read the type but do not start on it, so that its events matter only after a saga's start.
fn only_continues_sagas(config: &Config, event_type: &'static str) -> bool {
    let sagas = config.sagas();
    sagas.iter().any(|saga| saga.event_types().contains(&event_type))
        && !sagas.iter().flat_map(|saga| saga.start_types()).any(|name| name == event_type)
}
