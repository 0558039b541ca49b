//! Consistency of the source code and documentation.

pub mod dependencies;
pub mod examples;
pub mod guide;
pub mod layering;
pub mod reference;
