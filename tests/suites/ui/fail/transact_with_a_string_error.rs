use outbox_runtime::prelude::*;

async fn refuse(db: &sea_orm::DatabaseConnection) {
    let _ = transact(db, async |_: &Tx| Err::<(), String>("refused".to_owned())).await;
}

fn main() {
    let _ = refuse;
}
