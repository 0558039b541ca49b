use outbox_runtime::prelude::*;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "login.failed", version = 1)]
pub struct LoginFailed {}

#[aggregate(name = "login", key = i64, events(LoginFailed))]
pub struct Login;

#[aggregate(name = "visit", key = i64)]
pub struct Visit;

pub fn without_transaction(db: &sea_orm::DatabaseConnection) {
    let _ = Login::append(db, 1, LoginFailed {});
}

pub fn unlisted_event(tx: &Tx) {
    let _ = Visit::append(tx, 1, LoginFailed {});
}

fn main() {}
