use outbox_runtime::aggregate;

#[aggregate(entity = outbox_ui_tests::version)]
pub struct Account<const N: usize>;

fn main() {}
