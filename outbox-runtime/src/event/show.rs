//! Formats the fields of a decoded event for the schema lock.
//!
//! Method lookup follows `Deref` until the bounds hold, so generated code uses `Debug` if a field's type implements it,
//! and otherwise `Serialize`.

use std::{fmt::Debug, ops::Deref};

use serde::Serialize;

use super::{envelope::Envelope, error::DecodeError};

/// Decodes an event as one version, and returns the name and value of each stored field.
pub(crate) type ShowFields = fn(&Envelope) -> Result<Vec<(&'static str, String)>, DecodeError>;

/// Formats a field with `Debug`.
#[derive(Debug)]
pub struct Show<'a, T>(ShowJson<'a, T>);

/// Formats a field as JSON.
#[derive(Debug)]
pub struct ShowJson<'a, T>(&'a T);

/// Formats a field that cannot be shown.
#[derive(Debug)]
pub struct ShowNothing;

impl<'a, T> Show<'a, T> {
    /// Wraps a field.
    pub fn new(field: &'a T) -> Self {
        Self(ShowJson(field))
    }
}

impl<T: Debug> Show<'_, T> {
    /// Formats the field.
    pub fn show(&self) -> String {
        format!("{:?}", self.0.0)
    }
}

impl<T: Serialize> ShowJson<'_, T> {
    /// Formats the field.
    pub fn show(&self) -> String {
        serde_json::to_string_pretty(self.0).unwrap_or_else(|_| ShowNothing.show())
    }
}

impl ShowNothing {
    /// Returns the placeholder that matches any value.
    #[allow(clippy::unused_self, reason = "found by method lookup")]
    pub fn show(&self) -> String {
        "_".into()
    }
}

impl<'a, T> Deref for Show<'a, T> {
    type Target = ShowJson<'a, T>;
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> Deref for ShowJson<'_, T> {
    type Target = ShowNothing;
    fn deref(&self) -> &Self::Target {
        &ShowNothing
    }
}
