//! The consumer: one effect per event, in order, and nothing acknowledged that is not stored.

pub mod fixture;
pub mod shop;

mod batch;
mod begin;
mod beside;
mod deliver;
mod effect;
mod effect_rows;
mod failing;
mod health;
mod idle;
mod keeping;
mod local_bus;
mod metrics;
mod order;
mod outage;
mod plans;
mod readiness;
mod rebuild;
mod rebuild_broken;
mod rebuild_live;
mod redeliver;
mod refused;
mod repair;
mod retries;
mod run;
mod silent;
