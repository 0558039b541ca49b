pub mod _entities;
pub mod orders;
pub mod tickets;
