use outbox_runtime::aggregate;
use outbox_ui_tests::changes::label;

#[aggregate(name = "label", changes(color))]
pub struct Label {
    row: label::Model,
}

fn main() {}
