use outbox_runtime::aggregate;
use outbox_ui_tests::changes::label;

#[aggregate(name = "label", changes())]
pub struct Label {
    row: label::Model,
}

#[aggregate(name = "sticker", changes(colour, mask()))]
pub struct Sticker {
    row: label::Model,
}

fn main() {}
