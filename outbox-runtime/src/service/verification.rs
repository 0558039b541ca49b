//! Starts the periodic verification of a service's consumers.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{
    error::ServiceError,
    supervisor::{Stop, spawn},
};
use crate::{
    admin::periodic::{self, VerifyTarget},
    db::StoreError,
    store::migrations::check_outbox,
};

/// Checks the interval, and gives each target a log.
pub(super) async fn prepare(
    targets: &mut [VerifyTarget],
    outbox: Option<&DatabaseConnection>,
    interval: Duration,
) -> Result<(), ServiceError> {
    if interval.is_zero() {
        return Err(ServiceError::InvalidConfig("the interval of `verify_every` must be greater than zero".into()));
    }
    for VerifyTarget { consumer, logs, .. } in targets {
        if let (true, Some(db)) = (logs.is_empty(), outbox) {
            match check_outbox(db).await {
                Ok(_) => logs.push(db.clone()),
                Err(StoreError::NotMigrated) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if logs.is_empty() {
            let problem = format!("`verify_every` has no outbox for consumer `{consumer}`; add one with `.outbox(db)`");
            return Err(ServiceError::InvalidConfig(problem));
        }
    }
    Ok(())
}

/// The task ends before the consumers stop, so that a shutdown does not make a result unknown.
pub(super) async fn start(
    mut targets: Vec<VerifyTarget>,
    outbox: Option<DatabaseConnection>,
    interval: Duration,
    shutdown: CancellationToken,
) -> Result<Stop, ServiceError> {
    prepare(&mut targets, outbox.as_ref(), interval).await?;
    let task = spawn(periodic::run(targets, interval, shutdown));
    Ok(Box::pin(async move { task.await.map_err(ServiceError::Ended) }))
}
