//! The groups of events that a stream can watch.

use crate::{
    event::{Envelope, HeaderBuilder, TENANT_HEADER, Tenancy, emitters},
    telemetry::propagation,
};

/// The streams of a topic share one queue. A `tenant` of `None` selects the events without a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Topic {
    All,
    Tenant(Option<String>),
    /// A sequence's name survives the rename of its aggregate, but several aggregates can share it.
    Aggregate {
        tenant: Option<String>,
        sequence_name: String,
        id: String,
    },
}

impl Topic {
    /// Returns the topics to which the event belongs.
    pub(super) fn all_of(event: &Envelope) -> [Self; 3] {
        let context = &event.context;
        let tenant = context.headers.get(TENANT_HEADER).cloned();
        let (sequence_name, id) = (context.ordering_key().name.to_owned(), context.aggregate_id.clone());
        [Self::All, Self::Tenant(tenant.clone()), Self::Aggregate { tenant, sequence_name, id }]
    }

    /// Returns the topic of the current tenant. Fails if one of `event_types` can never belong to it.
    pub(super) fn of_tenant(event_types: &[&str]) -> Result<Self, String> {
        let tenant = current_tenant();
        let (is_excluded, problem): (fn(Tenancy) -> bool, _) = if tenant.is_some() {
            let problem = "has no tenant; watch it outside `with_tenant`, or with `watch_all_tenants`";
            (|tenancy| matches!(tenancy, Tenancy::Undeclared | Tenancy::Ignored), problem)
        } else {
            let problem = "has a tenant; watch it inside `with_tenant`, or with `watch_all_tenants`";
            (|tenancy| tenancy == Tenancy::Required, problem)
        };
        for event_type in event_types {
            let aggregates = emitters(event_type);
            if !aggregates.is_empty() && aggregates.into_iter().map(Tenancy::of).all(is_excluded) {
                return Err(format!("event `{event_type}` {problem}"));
            }
        }
        Ok(Self::Tenant(tenant))
    }

    /// Returns the topic of an aggregate. Fails if the current tenant contradicts its declaration.
    pub(super) fn of_aggregate(aggregate: &str, sequence_name: &str, id: String) -> Result<Self, String> {
        propagation::check_tenant(aggregate)
            .map_err(|problem| format!("cannot watch aggregate `{aggregate}`: {problem}"))?;
        let tenant = current_tenant().filter(|_| Tenancy::of(aggregate) != Tenancy::Ignored);
        Ok(Self::Aggregate { tenant, sequence_name: sequence_name.to_owned(), id })
    }
}

fn current_tenant() -> Option<String> {
    propagation::read_scope(|scope: &HeaderBuilder| scope.headers().get(TENANT_HEADER).cloned())
}
