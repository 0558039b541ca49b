//! The feed beside a relay.

mod adding;
mod earlier_events;
mod fixture;
mod isolation;
mod repairs;
mod retiring;
mod stale_leases;
