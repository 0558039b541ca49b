//! `#[aggregate(changes(…))]` and its event, `Changed`.

mod active_models;
mod audit_trail;
mod batched;
mod erasure;
mod fixture;
mod lock;
mod readers;
mod saves;
mod unexplained;
mod values;
