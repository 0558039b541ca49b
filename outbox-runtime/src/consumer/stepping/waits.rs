//! Lets a wait run its reader, because nothing else runs between the calls of a `TestService`.
//!
//! The waits are in `admin`, which may not import `testing`. They reach the engine through the registry in this file.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbErr};
use tokio::runtime::{Handle, Id};
use uuid::Uuid;

use super::stepper::Stepper;
use crate::{db::StoreError, store::migrations::read_inbox_id};

/// The readers of all test services, oldest first.
static READERS: Mutex<Vec<Registered>> = Mutex::new(Vec::new());

/// A test service.
pub(crate) trait ReaderRunner: Send + Sync {
    /// Runs the reader with this index until it has processed `event`, or else everything. Runs nothing if another call
    /// keeps the service busy for `limit`.
    fn run_reader(&self, index: usize, event: Option<Uuid>, limit: Duration) -> BoxFuture<'_, Result<(), String>>;
}

#[derive(Clone)]
struct Registered {
    runtime: Id,
    inbox_id: String,
    name: String,
    driver: Weak<dyn ReaderRunner>,
    index: usize,
}

fn readers() -> MutexGuard<'static, Vec<Registered>> {
    let mut readers = READERS.lock().unwrap_or_else(PoisonError::into_inner);
    readers.retain(|reader| reader.driver.strong_count() > 0);
    readers
}

/// Makes a reader available to the waits on this runtime, until `driver` is dropped.
pub(crate) fn register(driver: &Arc<dyn ReaderRunner>, index: usize, stepper: &Stepper) {
    let instance = stepper.instance();
    let names = instance.config.alias.as_deref().into_iter().chain([&*instance.name]);
    readers().extend(names.map(|name| Registered {
        runtime: Handle::current().id(),
        inbox_id: stepper.info().inbox_id,
        name: name.to_owned(),
        driver: Arc::downgrade(driver),
        index,
    }));
}

fn find(name: &str) -> Vec<Registered> {
    let runtime = Handle::try_current().ok().map(|handle| handle.id());
    readers().iter().filter(|reader| Some(reader.runtime) == runtime && reader.name == name).cloned().collect()
}

/// Runs the reader if it belongs to a test service. Returns the time for which the caller should still poll.
pub(crate) fn run_reader<'a>(
    db: &'a DatabaseConnection,
    name: &'a str,
    event: Option<Uuid>,
    timeout: Duration,
) -> BoxFuture<'a, Result<Duration, StoreError>> {
    Box::pin(async move {
        let mut found = find(name);
        if found.is_empty() || timeout.is_zero() {
            return Ok(timeout);
        }
        let inbox_id = read_inbox_id(db).await?;
        found.retain(|reader| reader.inbox_id == inbox_id);
        let Some((driver, index)) = found.pop().and_then(|reader| Some((reader.driver.upgrade()?, reader.index)))
        else {
            return Ok(timeout);
        };
        // The wait is cancel safe, but the calls of a test service are not.
        let task = crate::task::spawn(async move { driver.run_reader(index, event, timeout).await });
        task.await.unwrap_or_else(|error| Err(error.to_string())).map_err(DbErr::Custom)?;
        Ok(Duration::ZERO)
    })
}
