//! The entities, in the format of `cargo loco db entities`.

pub mod orders;
pub mod tickets;
