use outbox_runtime::aggregate;

#[aggregate(entity = outbox_ui_tests::nested, name = "typo", nested(line))]
struct Typo;

#[aggregate(entity = outbox_ui_tests::nested, name = "deep", nested(lines.cart.lines))]
struct Deep;

fn main() {}
