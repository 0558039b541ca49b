//! Compares handlers with the lock files of their producers.
//!
//! A schema does not show aliases, fallback variants or custom deserializers. The check therefore decodes the
//! producer's samples with the consumer's code, and uses the consumer's schema only to list its fields.

mod check;
mod fields;
mod producers;

pub(crate) use check::{ContractCheck, Subscriber};
