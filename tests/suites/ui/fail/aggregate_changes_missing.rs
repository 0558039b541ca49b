use outbox_runtime::prelude::*;
use outbox_ui_tests::changes::Stamp;

async fn remove(db: &sea_orm::DatabaseConnection) {
    let _ = <Stamp as Tracked>::delete_by_id(db, 1).await;
}

fn main() {}
