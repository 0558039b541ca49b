//! The turns that an instance or a rebuild takes. Start with `turns`.

pub(crate) mod moving;
pub(crate) mod rebuild;
pub(crate) mod turns;
