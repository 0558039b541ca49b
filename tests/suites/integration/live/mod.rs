//! Live streams.

mod delivery;
mod example;
mod load;
mod outages;
mod publishing;
mod replica;
mod selection;
mod test_service;
