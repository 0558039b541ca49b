use outbox_runtime::aggregate;

#[aggregate(key = String)]
pub struct Unnamed;

#[aggregate(name = "login", key = String, version = revision)]
pub struct Versioned;

#[aggregate(entity = outbox_ui_tests::new_format_above, key = String)]
pub struct WithEntity;

fn main() {}
