use outbox_runtime::aggregate;

#[aggregate(key = String)]
pub struct Unnamed;

#[aggregate(name = "login", key = String, version = revision)]
pub struct Versioned;

#[aggregate(name = "visit", key = String, generated(created_at))]
pub struct Generated;

#[aggregate(name = "order", key = String)]
pub struct WithEntity {
    row: outbox_ui_tests::new_format_above::Model,
}

fn main() {}
