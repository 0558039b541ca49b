//! Inspects arbitrary SQL in every dialect. That must not panic, hang or confuse quoted text with code.
//!
//! The library compiles this code only with a database driver. The target includes the source files instead, so that no
//! driver has to be instrumented.
#![no_main]

use libfuzzer_sys::fuzz_target;
// `properties` imports these from its parent.
use sql::{Impact, Reach, Refusal, classify, impact_of, tokens};

mod db {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Dialect {
        Postgres,
        MySql,
        Sqlite,
    }
}

#[path = "../../../../outbox-runtime/src/db/sql/properties.rs"]
mod properties;
#[path = "../../../../outbox-runtime/src/db/sql/mod.rs"]
mod sql;

fuzz_target!(|input: &[u8]| properties::check(&String::from_utf8_lossy(input)));
