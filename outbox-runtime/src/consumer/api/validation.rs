//! Refuses the combinations of options that the type of a builder cannot rule out.

use crate::{
    consumer::{
        base::{
            config::{Config, ConsumerOptions, KindConfig, MAX_CONCURRENCY},
            error::ConsumerError,
        },
        delivery::dispatch::Handlers,
    },
    event::{ANY_EVENT_TYPE, EventDescriptor, changes::CHANGED_EVENT, secret},
    transport::StartFrom,
};

/// Checks a reader before it starts. `misplaced` has the options of a consumer that another kind was given.
pub(super) fn validate(config: &Config, misplaced: &ConsumerOptions, handlers: &Handlers) -> Result<(), ConsumerError> {
    validate_kind(config, misplaced, handlers.has_effects())?;
    if config.handler_timeout.is_zero() {
        return refuse("`handler_timeout` must be greater than zero");
    }
    if let Some(concurrency) = config.concurrency.filter(|concurrency| *concurrency > MAX_CONCURRENCY) {
        return refuse(&format!("`concurrency` is {concurrency}, but must not exceed {MAX_CONCURRENCY}"));
    }
    let sagas = config.sagas();
    if handlers.is_empty() && sagas.is_empty() {
        // It would acknowledge every event.
        return refuse("the consumer has no handlers; add one with `on`");
    }
    handlers.validate(!sagas.is_empty())?;
    validate_give_up(config, handlers)?;
    if let Some(problem) = missing_erasure_choice(config, handlers) {
        return refuse(&problem);
    }
    if let Some(name) = secret_type(config, handlers).filter(|_| config.peers_connected.is_none()) {
        return refuse(&format!("`{name}` has a secret field, which only a `Service` clears; add the consumer to one"));
    }
    match sagas.iter().find(|saga| sagas.iter().filter(|other| other.name() == saga.name()).count() > 1) {
        Some(saga) => refuse(&format!("saga `{}` was added twice", saga.name())),
        None => Ok(()),
    }
}

/// Returns a type whose secret fields the consumer receives.
pub(super) fn secret_type(config: &Config, handlers: &Handlers) -> Option<&'static str> {
    handlers.event_types().into_iter().find(|name| !config.is_read_model() && secret::linked_types().contains_key(name))
}

/// Describes the problem of a consumer that has not chosen whether an erased event runs its effects or starts its saga.
pub(super) fn missing_erasure_choice(config: &Config, handlers: &Handlers) -> Option<String> {
    if config.is_read_model() || config.effects_for_erased_events().is_some() {
        return None;
    }
    let starts: Vec<String> = config.sagas().iter().flat_map(|saga| saga.start_types()).collect();
    let has_effects = |event: &EventDescriptor| {
        handlers.effect_types().iter().any(|name| *name == ANY_EVENT_TYPE || event.matches_type(name))
            || starts.iter().any(|name| event.matches_type(name))
    };
    let affected = EventDescriptor::all().filter(|event| !event.redactions.is_empty() && has_effects(event));
    let mut named = handlers.effect_types().iter().copied().chain(starts.iter().map(String::as_str));
    let changes = named.find(|name| *name == CHANGED_EVENT).map(|_| CHANGED_EVENT);
    let event_type = affected.map(|event| event.event_type).chain(changes).min()?;
    Some(format!(
        "`{event_type}` runs effects or starts a saga, but an erasure can clear its redacted fields first; call \
         `effects_for_erased_events()` to run them with the cleared values, or `skip_effects_for_erased_events()`"
    ))
}

fn validate_give_up(config: &Config, handlers: &Handlers) -> Result<(), ConsumerError> {
    if !handlers.has_give_up() {
        return Ok(());
    }
    if config.is_read_model() {
        return refuse("a projection or index cannot have `on_give_up`, because it would lack the event's data");
    }
    let types = handlers.give_up_types();
    // A manual `EventSet` may list no types.
    let accepts = |name: &&str| {
        types.contains(name) || (*name != CHANGED_EVENT && (types.is_empty() || types.contains(&ANY_EVENT_TYPE)))
    };
    if let Some(name) = config.sagas().iter().flat_map(|saga| saga.event_types()).find(accepts) {
        return refuse(&format!(
            "`on_give_up` accepts `{name}`, which a saga reads and would never receive; use separate consumers"
        ));
    }
    let handled = handlers.event_types();
    if !handlers.has_unlisted_types && !handled.contains(&ANY_EVENT_TYPE) && !handled.iter().any(accepts) {
        return refuse("`on_give_up` accepts none of the types that have a handler or effects; give it one of those");
    }
    Ok(())
}

fn validate_kind(config: &Config, misplaced: &ConsumerOptions, has_effects: bool) -> Result<(), ConsumerError> {
    let needs_consumer = has_effects || !misplaced.sagas.is_empty() || misplaced.join_mid_stream.is_some();
    match &config.kind {
        KindConfig::Consumer(_) => Ok(()),
        KindConfig::Projection(options) => {
            if needs_consumer || misplaced.is_unordered || misplaced.start_from != Some(StartFrom::Beginning) {
                refuse(
                    "a projection cannot have `effects`, `saga`, `unordered`, `start_from` or `join_mid_stream`; use a \
                     consumer",
                )
            } else if options.tables.is_empty() && !options.has_unmanaged_tables {
                refuse(
                    "the projection declares no tables; call `entity` or `table` for each table that it writes, or \
                     `unmanaged_tables` if they are seeded or shared",
                )
            } else if config.keeps_feed_order() && !config.is_serial() {
                Err(ConsumerError::lacks_feed_order("a `concurrency` above 1"))
            } else if options.version == 0 {
                refuse("`version` must be at least 1")
            } else {
                Ok(())
            }
        }
        KindConfig::Index { .. } => {
            let is_plain = misplaced.is_unordered && misplaced.start_from == Some(StartFrom::Now);
            if needs_consumer || !is_plain || config.max_concurrency() > 1 || config.rate_limit.is_some() {
                return refuse(
                    "`index` cannot be combined with `effects`, `saga`, an order, `start_from`, `join_mid_stream`, \
                     `rate_limit` or `concurrency`",
                );
            }
            Ok(())
        }
    }
}

fn refuse(problem: &str) -> Result<(), ConsumerError> {
    Err(ConsumerError::InvalidConfig(problem.to_owned()))
}
