//! What an event may hold, and that it comes back.

mod floats;
mod invalid_payloads;
mod malformed_input;
mod redact;
mod round_trip;
