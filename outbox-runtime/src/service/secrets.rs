//! Starts the clearing of secret fields, in a program that declares any.

use sea_orm::DatabaseConnection;
use tokio::sync::broadcast;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use uuid::Uuid;

use super::{
    checks::{find_outbox, is_same_outbox},
    error::ServiceError,
    supervisor::Stop,
};
use crate::{
    consumer::ConsumerBuilder,
    event::secret,
    retention::{
        CleanupConfig,
        secrets::{Inboxes, Sweeper},
    },
    store::{migrations::check_outbox, outbox::secrets::is_permitted},
};

const MAX_HINTS: usize = 4_096;

/// The logs whose secrets a service clears, and the consumers that it can observe.
#[derive(Default)]
pub(super) struct Clearing {
    logs: Vec<DatabaseConnection>,
    inboxes: Inboxes,
    hints: Option<broadcast::Sender<Uuid>>,
}

impl Clearing {
    /// Adds a database that may have an outbox.
    pub(super) fn add_log(&mut self, db: &DatabaseConnection) {
        if !secret::linked_types().is_empty() {
            self.logs.push(db.clone());
        }
    }

    /// Adds the consumer's inbox, and also its `feed` if the consumer receives secrets.
    pub(super) fn add_consumer(
        &mut self,
        consumer: ConsumerBuilder,
        feed: Option<&DatabaseConnection>,
    ) -> ConsumerBuilder {
        let Some(feed) = feed.filter(|_| !secret::linked_types().is_empty()) else { return consumer };
        self.inboxes.insert(consumer.first_name().to_owned(), consumer.verification_target().0);
        if consumer.receives_secrets() {
            self.add_log(feed);
        }
        consumer.report_secrets_to(self.hints.get_or_insert_with(|| broadcast::Sender::new(MAX_HINTS)).clone())
    }

    /// Checks the privileges, and spawns a task for each log. The tasks wait until `started` is cancelled, because a
    /// consumer that has not subscribed would not be waited for.
    pub(super) async fn start(self, config: CleanupConfig, started: CancellationToken) -> Result<Stop, ServiceError> {
        let hints = self.hints.unwrap_or_else(|| broadcast::Sender::new(1));
        let mut tasks = Vec::new();
        let mut seen = Vec::new();
        'logs: for log in self.logs {
            if !find_outbox(&log).await? {
                continue;
            }
            check_outbox(&log).await?;
            for other in &seen {
                if is_same_outbox(&log, other).await? {
                    continue 'logs;
                }
            }
            if !is_permitted(&log).await? {
                let problem = "the database role cannot clear secret fields from the log; add the grants under \
                               \"Secret fields\" in \"Database privileges\" in the guide";
                return Err(ServiceError::InvalidConfig(problem.into()));
            }
            let sweeper = Sweeper::new(log.clone(), self.inboxes.clone(), config);
            let (hints, started) = (hints.subscribe(), started.clone());
            tasks.push(AbortOnDropHandle::new(crate::task::spawn(async move {
                started.cancelled().await;
                sweeper.run(hints).await;
            })));
            seen.push(log);
        }
        Ok(Box::pin(async move {
            drop(tasks);
            Ok(())
        }))
    }
}
