//! Whether a consumer that starts from now has subscribed (`consumer_starts`).

use sea_orm::DatabaseConnection;

use super::scope::ConsumerScope;
use crate::db::{StoreError, autocommit};

/// The record of one consumer's first subscription.
#[derive(Debug)]
pub(crate) struct Start {
    scope: ConsumerScope,
}

impl Start {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    pub(crate) async fn is_recorded(&self, db: &DatabaseConnection) -> Result<bool, StoreError> {
        let sql = "SELECT consumer_name FROM consumer_starts WHERE consumer_name = $1";
        Ok(autocommit::query_one(db, &self.scope.statement(sql, [])).await?.is_some())
    }

    pub(crate) async fn record(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let sql = self.scope.insert_if_absent("consumer_starts (consumer_name) VALUES ($1)");
        autocommit::execute(db, &self.scope.statement(sql, [])).await.map(drop)
    }
}
