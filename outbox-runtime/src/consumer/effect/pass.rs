//! One pass over the calls of an event, between the transaction that has found it to be the next and the one that applies it.

use std::{
    collections::HashSet,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::FutureExt as _;
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::EffectError;
use crate::{
    consumer::{
        Delivery,
        deliver::Deliver,
        failure::Failure,
        handlers::Dispatch,
        retry::{Bell, Halt, answered},
        settled::{Cause, Failed, Known, Matter, Settled, Subject, Undone},
        status::Counter,
    },
    db::StoreError,
    store::inbox::effects::EffectJournal,
};

/// An event that is the next of its aggregate and for which others must be called first.
#[derive(Debug)]
pub(in crate::consumer) struct Upcoming {
    subject: Subject,
    delivery: Delivery,
}

impl Upcoming {
    pub(in crate::consumer) fn new(subject: Subject, delivery: Delivery) -> Self {
        Self { subject, delivery }
    }
}

/// Why a pass says nothing about its event.
#[derive(Debug)]
enum Interruption {
    Busy(Duration),
    Store(StoreError),
    Halt(Halt),
}

/// What the steps of one event share.
#[derive(Debug)]
pub struct Pass {
    pub(super) db: DatabaseConnection,
    pub(super) log: EffectJournal,
    pub(super) consumer: Arc<str>,
    pub(super) event_id: Uuid,
    matter: Matter,
    counter: Counter,
    bell: Bell,
    steps: Mutex<HashSet<(i32, String)>>,
    interruption: Mutex<Option<Interruption>>,
}

impl Pass {
    /// The name of a step may be used.
    pub(super) fn enter(&self, part: i32, step: &str) -> Result<(), EffectError> {
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        let why = if step.is_empty() || step.len() > 64 || !step.chars().all(is_name) {
            "it has 1 to 64 of the characters a-z, A-Z, 0-9, `-`, `_`, `.` and `:`"
        } else if !self.steps.lock().unwrap_or_else(PoisonError::into_inner).insert((part, step.to_owned())) {
            "another step of this event has it, and one of them would be given the other's response"
        } else {
            return Ok(());
        };
        Err(EffectError::Name { step: step.to_owned(), why })
    }

    /// Reads or writes what has become of a step, however long the database takes to answer.
    pub(super) async fn surely<T, F>(&self, step: &str, work: impl Fn() -> F) -> Result<T, EffectError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.once_answered(step, work).await?.map_err(|error| self.interrupt(step, Interruption::Store(error)))
    }

    /// The same, where a refusal is an answer, too.
    pub(super) async fn once_answered<T, F>(
        &self,
        step: &str,
        work: impl Fn() -> F,
    ) -> Result<Result<T, StoreError>, EffectError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let answer = answered(&self.db, &self.bell, work).await;
        answer.map_err(|halt| self.interrupt(step, Interruption::Halt(halt)))
    }

    /// Before another try at what the database has refused, unless the run is to end.
    pub(super) async fn try_again(&self, step: &str, refusal: &StoreError, delay: Duration) -> Result<(), EffectError> {
        self.counter.refused(&self.matter, refusal);
        self.bell.pause(delay).await.map_err(|halt| self.interrupt(step, Interruption::Halt(halt)))
    }

    /// Another run is making the call.
    pub(super) fn busy(&self, step: &str, wait: Duration) -> EffectError {
        self.interrupt(step, Interruption::Busy(wait))
    }

    fn interrupt(&self, step: &str, why: Interruption) -> EffectError {
        self.interruption.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(why);
        EffectError::Interrupted { step: step.to_owned() }
    }
}

impl<H: Dispatch> Deliver<H> {
    /// Settles in one transaction, after the calls that the event needs.
    pub(in crate::consumer) async fn settle(
        &self,
        matter: &Matter,
        known: &mut Known,
        bell: &Bell,
    ) -> Result<Settled, Undone> {
        loop {
            let Undone { cause, is_transient } = match self.settle_once(matter, known).await {
                Ok(settled) => return Ok(settled),
                Err(undone) => undone,
            };
            let Cause::Calls(upcoming) = cause else { return Err(Undone { cause, is_transient }) };
            let event = Arc::clone(upcoming.delivery.raw());
            self.call(*upcoming, bell).await.map_err(|cause| Undone { cause, is_transient: false })?;
            *known = Known::Called(event);
        }
    }

    async fn call(&self, upcoming: Upcoming, bell: &Bell) -> Result<(), Cause> {
        let event_id = upcoming.subject.event_id;
        let pass = Arc::new(Pass {
            db: self.db.clone(),
            log: self.inbox.effects(event_id),
            consumer: Arc::clone(&self.consumer),
            event_id,
            matter: Matter::Parked((upcoming.subject.aggregate_type.clone(), upcoming.subject.aggregate_id.clone())),
            counter: self.counter.clone(),
            bell: bell.clone(),
            steps: Mutex::default(),
            interruption: Mutex::default(),
        });
        let delivery = &upcoming.delivery;
        let called = AssertUnwindSafe(self.handlers.call(delivery.raw(), delivery, &pass)).catch_unwind().await;
        // Whatever the closure has made of it.
        let interruption = pass.interruption.lock().unwrap_or_else(PoisonError::into_inner).take();
        match interruption {
            None => {}
            Some(Interruption::Busy(wait)) => return Err(Cause::Elsewhere(wait)),
            Some(Interruption::Store(error)) => return Err(Cause::Store(error)),
            Some(Interruption::Halt(halt)) => return Err(Cause::Halt(halt)),
        }
        let failure = match called {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => failure,
            Err(panic) => Failure::panicked(&*panic),
        };
        Err(Cause::Event(Failed { subject: upcoming.subject, failure }))
    }
}
