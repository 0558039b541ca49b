use outbox_ui_tests::{nested::Cart, new_format_above::Order};
#[allow(unused_imports)]
use sea_orm::{ActiveModelTrait, DatabaseConnection, IntoActiveModel};

async fn bypass(order: Order, cart: Cart, db: &DatabaseConnection) {
    let _ = order.insert(db).await;
    let _ = order.update(db).await;
    let _ = order.update_without_returning(db).await;
    let _ = order.into_active_model();
    let _ = order.into_ex();
    let _ = order.reset_all();
    let _ = cart.insert(db).await;
}

fn main() {
    let _ = bypass;
}
