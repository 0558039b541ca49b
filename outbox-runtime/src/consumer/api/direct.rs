//! Applies single events without a source, for tests.

use std::sync::Arc;

use super::error::ConsumerError;
use crate::{
    consumer::{
        delivery::{
            processor::Processor,
            retry::{ProcessError, Retry, with_retry},
            types::{FailedAttempt, Failure, Halt, PriorAttempt, WorkItem},
        },
        instance::startup,
    },
    event::{BoxError, Envelope},
};

#[derive(Debug)]
pub(crate) struct DirectConsumer {
    pub(crate) processor: Processor,
}

impl DirectConsumer {
    pub(crate) fn name(&self) -> &str {
        &self.processor.instance().name
    }

    /// Runs the consumer's startup checks, and registers it.
    pub(crate) async fn initialize(&self) -> Result<(), Halt> {
        let instance = self.processor.instance();
        startup::check(instance).await?;
        let record = startup::register(instance).await?.record;
        if let Some(problem) = with_retry(instance, || startup::claim_tables(instance, &record)).await? {
            return Err(Halt::Fatal(ConsumerError::InvalidConfig(problem)));
        }
        instance.begin_turn(&record, false);
        Ok(())
    }

    /// Applies one event as if it came from a source, but returns a failure instead of recording it.
    ///
    /// Also fails if the event is parked for another reason, such as a missing predecessor.
    pub(crate) async fn apply(&self, event: Envelope) -> Result<(), BoxError> {
        let (instance, event_id) = (self.processor.instance(), event.context.event_id);
        let item = WorkItem::Delivery(Arc::new(event));
        let (mut prior, mut retry) = (PriorAttempt::None, Retry::new(instance));
        let outcome = loop {
            let result = self.processor.process(&item, &mut prior, &mut retry).await;
            let error: BoxError = match result {
                Ok(outcome) => break outcome,
                Err(ProcessError::Contended(delay)) => {
                    tokio::time::sleep(delay).await;
                    continue;
                }
                Err(ProcessError::Failed(FailedAttempt { failure, .. })) => match failure {
                    Failure::Handler(error) => error,
                    Failure::Decode(error) => error.into(),
                    failure => failure.describe().into(),
                },
                Err(ProcessError::Suspect(..)) => "the event may have crashed an instance".into(),
                Err(ProcessError::Rejected(error)) => error.into(),
                Err(ProcessError::Halt(Halt::Fatal(error))) => error.into(),
                Err(ProcessError::Halt(_)) => "the consumer was stopped or rebuilt".into(),
            };
            return Err(error);
        };
        drop(retry);
        instance.status.record(&outcome);
        // An event that an earlier call has parked is reported as a duplicate, so the outcome is not sufficient.
        let Some(parked) = instance.store.parked.get(&instance.db, event_id).await? else { return Ok(()) };
        let reason = parked.reason.map_or("unknown", |reason| reason.into_str());
        Err(format!("the event is parked with reason `{reason}`").into())
    }
}
