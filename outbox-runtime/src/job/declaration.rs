//! Turns jobs into recurring events and their consumer.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use chrono::{DateTime, FixedOffset, SubsecRound as _, Utc};
use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::DatabaseConnection;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;
use uuid::Uuid;

use super::schedule::Schedule;
use crate::{
    clock,
    consumer::{
        Consumer, ConsumerBuilder, Delivery, HandlerError,
        base::types::Failure,
        effects::{EffectError, Effects},
        permanent, safe,
    },
    db::outside_transaction,
    event::{
        Headers, excerpt,
        job::{JOB_AGGREGATE, JOB_CONSUMER, JOB_TYPE_PREFIX},
        local::LOCAL_HEADER,
    },
    recurring::{self, Declaration},
    store::outbox::append::{NewEvent, intern},
    transport::StartFrom,
};

/// The name of a job is also that of its step, so it has the same limits.
const MAX_NAME: usize = 64;
/// The step's timeout begins before the call, and must not end first, because its error would name another option.
const STEP_MARGIN: Duration = Duration::from_secs(10);

/// One run of a [job](crate::ServiceBuilder::job).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Run {
    /// When the run was due, or when an operator requested it. The function can be called much later.
    pub due_at: DateTime<Utc>,
    /// The same instant in the zone of a cron expression, or else in UTC. Take dates from this.
    pub local_due_at: DateTime<FixedOffset>,
}

#[derive(Deserialize)]
struct Due {
    due_at: DateTime<Utc>,
}

pub(crate) type Function = Box<dyn Fn(Run) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

pub(crate) struct Job {
    name: String,
    schedule: Schedule,
    function: Function,
}

impl Job {
    /// Returns the problem if the job is invalid, or has the name of one of the `others`.
    pub(crate) fn new(name: &str, schedule: Schedule, function: Function, others: &[Self]) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
        if !(1..=MAX_NAME).contains(&name.len()) || !name.bytes().all(is_allowed) {
            let rule = format!("use 1 to {MAX_NAME} ASCII letters, digits, `-`, `_`, `.` or `:`");
            return Err(format!("invalid job name {:?}: {rule}", excerpt(name)));
        }
        if others.iter().any(|other| other.name == name) {
            return Err(format!("job `{name}` is declared twice; give each its own name"));
        }
        schedule.validate().map_err(|problem| format!("job `{name}`: {problem}"))?;
        Ok(Self { name: name.to_owned(), schedule, function })
    }

    fn declare(&self, db: DatabaseConnection, event_type: &'static str) -> Declaration {
        let times = self.schedule.clone();
        let schedule = recurring::Schedule::new(times.missed, Box::new(move |after| times.next_after(after)));
        let build = move |name: &str, due_at: DateTime<Utc>| {
            Ok(vec![NewEvent {
                event_id: Uuid::now_v7(),
                sequence_name: JOB_AGGREGATE,
                aggregate_type: JOB_AGGREGATE,
                aggregate_id: name.to_owned(),
                event_type,
                schema_version: 1,
                payload: json!({ "due_at": due_at }),
                headers: Headers::from_iter([(LOCAL_HEADER.to_owned(), "true".to_owned())]),
                // By a slow clock, the event would precede the consumer's start, which is by the database clock.
                occurred_at: clock::now().trunc_subsecs(6).max(due_at),
            }])
        };
        Declaration::untyped(db, JOB_AGGREGATE, &self.name, schedule, Box::new(build))
    }

    async fn run(self: Arc<Self>, delivery: Delivery, effects: Effects) -> Result<(), HandlerError> {
        let Due { due_at } = Due::deserialize(&delivery.envelope().payload).map_err(permanent)?;
        let run = Run { due_at, local_due_at: self.schedule.to_local(due_at) };
        let effects = effects.timeout(self.schedule.timeout + STEP_MARGIN);
        let call = self.call(run);
        match effects.at_least_once(&self.name, async move || Ok(call.await?)).await {
            // The step's own message is about remote calls.
            Err(EffectError::Unknown { source, .. }) => Err(HandlerError::from_boxed(source)),
            result => Ok(result?),
        }
    }

    /// Catches a panic inside the step, whose claim would otherwise delay the retry until the timeout.
    fn call(self: &Arc<Self>, run: Run) -> BoxFuture<'static, Result<(), HandlerError>> {
        let job = Arc::clone(self);
        Box::pin(async move {
            let limit = job.schedule.timeout;
            let running = outside_transaction(async { (job.function)(run).await });
            match timeout(limit, AssertUnwindSafe(running).catch_unwind()).await {
                Ok(Ok(result)) => result,
                Ok(Err(panic)) => Err(HandlerError::msg(Failure::from_panic(&*panic).describe().into_text())),
                Err(_) => Err(safe(format_args!(
                    "job `{}` timed out after {limit:?}; raise the limit with `Schedule::timeout`",
                    job.name
                ))),
            }
        })
    }
}

/// Returns the consumer of `jobs`, which must read the feed of `db`, and their recurring events.
pub(crate) fn assemble(db: &DatabaseConnection, jobs: Vec<Job>) -> (ConsumerBuilder, Vec<Declaration>) {
    let mut consumer = Consumer::builder(db.clone(), JOB_CONSUMER)
        .in_service()
        .aggregates([JOB_AGGREGATE])
        // The log can have the occurrences of jobs that were removed together with their inbox.
        .start_from(StartFrom::Now)
        // No job waits for another. Retries get only half of the slots, and other releases may have further jobs.
        .concurrency(2 * jobs.len() + 2)
        .stores_no_personal_data();
    let mut declarations = Vec::new();
    for job in jobs {
        let event_type = intern(format!("{JOB_TYPE_PREFIX}{}", job.name));
        declarations.push(job.declare(db.clone(), event_type));
        let job = Arc::new(job);
        consumer = consumer.untyped_effects(
            event_type,
            Arc::new(move |delivery, effects| Arc::clone(&job).run(delivery, effects).boxed()),
        );
    }
    (consumer, declarations)
}
