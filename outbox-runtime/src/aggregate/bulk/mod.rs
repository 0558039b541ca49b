//! Reads and writes the application's rows, with one statement for many.
//!
//! The code that saves a root is written for one root. It describes each access as a [`Request`](request::Request), and
//! passes that to a [`RowConnection`](connection::RowConnection). An ordinary save executes the request at once. In a
//! `save_all` or a group, each root's future has a [`Seat`](seat::Seat), on which it waits until the requests of all
//! roots have been merged and executed.

pub(super) mod connection;
pub(super) mod executor;
pub(super) mod hooks;
pub(super) mod request;
pub(super) mod seat;
mod statements;
