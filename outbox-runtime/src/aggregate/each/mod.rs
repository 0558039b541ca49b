//! Calls a method on every root that a query selects, in pages by key.
//!
//! A page's keys are read without locks. Its transaction then locks those rows and applies the query again. A single
//! locking scan would wait for rows that do not match on MySQL, and could not name a row that fails to decode.
//!
//! If a row fails its page, each half becomes a page of its own, until that row is alone. Savepoints could not isolate
//! a deferred constraint, which fails the commit.

pub(super) mod builder;
mod failure;
pub(super) mod hook;
mod keyset;
pub(super) mod report;
