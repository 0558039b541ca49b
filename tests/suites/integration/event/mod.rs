//! Tests of payload validation, encoding and redaction.

mod floats;
mod invalid;
mod invalid_payloads;
mod malformed_input;
mod read_back;
mod redact;
mod round_trip;
mod size;
mod upcasters;
