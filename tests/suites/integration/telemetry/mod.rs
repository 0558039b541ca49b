//! Alerts, dashboards and runbooks.

pub mod alerts;
mod handlers;
mod statement_log;
