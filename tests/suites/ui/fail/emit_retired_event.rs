use outbox_ui_tests::reads::{Bill, BillPrinted, Model};

fn main() {
    let mut bill = Bill::new(Model { id: 1 });
    bill.emit(BillPrinted {});
    bill.discard();
}
