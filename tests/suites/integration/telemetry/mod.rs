//! Alerts, dashboards and runbooks.

pub mod alerts;
mod quiet;
