//! One running instance: its startup, its heartbeat and the turns that it takes. Start with `lifecycle`.

pub(crate) mod heartbeat;
pub(crate) mod lifecycle;
mod moving;
pub(crate) mod presence;
pub(crate) mod shared;
pub(crate) mod startup;
