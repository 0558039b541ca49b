use outbox_runtime::aggregate;
use outbox_ui_tests::version::{ActiveModel, Entity, Model};

#[aggregate(entity = self)]
pub struct Account;

fn main() {}
