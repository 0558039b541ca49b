use outbox_ui_tests::version::{Account, AccountDebited};

async fn debit(db: &sea_orm::DatabaseConnection) {
    let _ = Account::modify(db, 1, |account| account.emit(AccountDebited { cents: 1 })).await;
}

fn main() {
    let _ = debit;
}
