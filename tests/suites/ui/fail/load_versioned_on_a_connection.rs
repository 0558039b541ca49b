use outbox_ui_tests::version::Account;

async fn load(db: &sea_orm::DatabaseConnection) {
    let _ = Account::load(db, 1).await;
}

fn main() {
    let _ = load;
}
