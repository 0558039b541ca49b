//! Consumer tests: events are applied once and in order, and acknowledged only after they are stored.

pub mod fixture;
pub mod shop;

pub mod aggregate_key;
pub mod batch;
pub mod combinations;
pub mod concurrency;
pub mod deliver_pending;
pub mod delivery;
pub mod direct_call;
pub mod effect_journal;
pub mod effects;
pub mod environment;
pub mod foreign;
pub mod handler_errors;
pub mod handler_types;
pub mod health;
pub mod heartbeat;
pub mod idle;
pub mod idle_timeout;
pub mod initial_position;
pub mod local_bus;
pub mod metrics;
pub mod ordering;
pub mod ordering_key;
pub mod outage;
pub mod plans;
pub mod readiness;
pub mod resources;
pub mod retries;
pub mod runner;
pub mod settings;
pub mod timeouts;
pub mod unavailable;
pub mod views;
pub mod write_errors;
