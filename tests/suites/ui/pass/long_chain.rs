//! An event with twenty versions.

use outbox_runtime::prelude::*;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "saga.told", version = 20)]
#[changed(in = 2, added(b = 2))]
#[changed(in = 3, renamed(a => c))]
#[changed(in = 4, retyped(c: u8))]
#[changed(in = 5, removed(gone: Option<String>))]
#[changed(in = 6, renamed(b => d))]
#[changed(in = 7, retyped(d: u8))]
#[changed(in = 8, added(e = vec![8]))]
#[changed(in = 9, renamed(c => f))]
#[changed(in = 10, retyped(f: u16))]
#[changed(in = 11, renamed(d => g), renamed(f => h))]
#[changed(in = 12, removed(old: bool), added(new = true))]
#[changed(in = 13, renamed(new => newer))]
#[changed(in = 14, renamed(newer => newest))]
#[changed(in = 15, retyped(g: u16))]
#[changed(in = 16, retyped(h: u32))]
#[changed(in = 17, added(text = "told".to_owned()))]
#[changed(in = 18, renamed(e => list))]
#[changed(in = 19, removed(list: Vec<u8>))]
#[changed(in = 20, renamed(h => first), renamed(g => second))]
pub struct SagaTold {
    pub first: u64,
    pub second: u32,
    pub newest: bool,
    pub text: String,
}
