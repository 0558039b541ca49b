//! Runs the commands of a turn's [`LoopState`], and passes it their results, the deliveries and the time.

use std::{ops::ControlFlow, panic::resume_unwind, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    filtering,
    intake::Intake,
    jobs::{self, JobContext},
    poller::Poller,
    reader::Reader,
    scheduler::UnackedDelivery,
    state::{Capacity, Command, Input, JobEnd, LoopState, Phase},
};
use crate::{
    consumer::{
        base::{error::ConsumerError, types::Abort},
        delivery::processor::Processor,
        instance::shared::Instance,
    },
    store::inbox::record::Record,
    transport::{Incoming, SourceError},
};

/// How long aborted jobs get to release their connections. A handler that blocks its thread cannot be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Processes events until the source closes or the turn ends, and then waits for running jobs.
///
/// Cancelling `stop` ends the turn. If the turn ends for another reason than a closed source, this cancels `stop`.
pub(crate) async fn work(
    processor: &Arc<Processor>,
    reader: &mut Reader<'_>,
    record: &Record,
    stop: &CancellationToken,
) -> Result<(), ConsumerError> {
    let instance = processor.instance();
    let context = JobContext::new(processor);
    let poller = Poller::new(instance);
    let intake = Intake::new(instance, reader);
    let mut state =
        LoopState::new(&instance.config, intake.origin(), record.clone(), context.resources.clone(), Instant::now());
    state.set_paused(instance.status.is_paused(), Instant::now());
    let mut driver = Driver {
        instance,
        context: &context,
        poller: &poller,
        state,
        intake,
        jobs: JoinSet::new(),
        operations: FuturesUnordered::new(),
        fatal: None,
    };
    driver.run(stop).await;

    let Driver { state, intake, mut jobs, operations, fatal, .. } = driver;
    if state.phase() != Phase::Draining {
        stop.cancel();
    }
    if !jobs.is_empty() {
        let limit = instance.config.shutdown_timeout;
        tracing::warn!(consumer = &*instance.name, ?limit, "shutdown timed out; rolling back unfinished deliveries");
    }
    drop((state, operations));
    let _ = timeout(ABORT_TIMEOUT, jobs.shutdown()).await;
    instance.presence.set_has_events(false);
    intake.finish().await;
    fatal.map_or(Ok(()), Err)
}

struct Driver<'a, 'r, 's> {
    instance: &'a Instance,
    context: &'a Arc<JobContext>,
    poller: &'a Poller<'r>,
    state: LoopState<'a>,
    intake: Intake<'r, 's>,
    /// Each job runs in its own task, so that handlers use all threads.
    jobs: JoinSet<JobEnd>,
    operations: FuturesUnordered<BoxFuture<'a, Input>>,
    fatal: Option<ConsumerError>,
}

impl Driver<'_, '_, '_> {
    async fn run(&mut self, stop: &CancellationToken) {
        let shutdown = &self.instance.shutdown;
        let resources = &self.context.resources;
        let mut stopped = pin!(stop.cancelled().fuse());
        let mut terminated = pin!(shutdown.cancelled().fuse());
        let mut timer = pin!(sleep_until(Instant::now()));
        loop {
            if shutdown.is_cancelled() {
                self.handle(Input::Shutdown);
            } else if stop.is_cancelled() {
                self.handle(Input::EndTurn);
            }
            // Collect the deliveries that have already arrived, so that they can share a transaction.
            while self.state.can_read()
                && let Some(received) = self.intake.receive(Phase::Working, true, false).now_or_never()
            {
                self.receive(received);
            }
            if self.run_commands().is_break() {
                return;
            }
            self.instance.presence.set_has_events(!self.state.is_idle());
            let deadline = self.state.next_deadline();
            if let Some(deadline) = deadline.filter(|deadline| *deadline != timer.deadline()) {
                timer.as_mut().reset(deadline);
            }
            let can_read = self.state.can_read();
            let change = async {
                tokio::select! {
                    () = &mut stopped => {}
                    () = &mut terminated => {}
                    () = resources.permits.released() => {}
                    () = resources.memory.freed(), if !can_read => {}
                }
            };
            tokio::select! {
                Some(result) = self.jobs.join_next() => self.finish_job(result),
                Some(input) = self.operations.next() => self.handle(input),
                next = self.intake.receive(self.state.phase(), can_read, self.state.is_idle()) => self.receive(next),
                () = &mut timer, if deadline.is_some() => {}
                () = change => {}
            }
        }
    }

    fn run_commands(&mut self) -> ControlFlow<()> {
        let processor = &self.context.processor;
        let capacity = Capacity { batch: processor.batch_limits(), parallelism: self.instance.parallelism() };
        while let Some(command) = self.state.next_command(capacity, Instant::now()) {
            match command {
                Command::Join => self.intake.join(),
                Command::Leave { keeps_lease } => self.intake.leave(self.state.phase(), keeps_lease),
                Command::Start(job, permit) => {
                    self.jobs.spawn(jobs::run(Arc::clone(self.context), permit, job).in_current_span());
                }
                Command::Poll { running_jobs, is_idle } => {
                    self.operations.push(self.poller.poll(running_jobs, is_idle).map(Input::Polled).boxed());
                }
                Command::CheckRecord(events) => {
                    self.operations.push(filtering::check(processor, events).map(Input::Checked).boxed());
                }
                Command::Filter(deliveries) => self
                    .operations
                    .push(filtering::acknowledge(self.instance, deliveries).map(|()| Input::Filtered).boxed()),
                Command::Exit => return ControlFlow::Break(()),
            }
        }
        if self.state.is_closing() {
            self.poller.stop();
        }
        ControlFlow::Continue(())
    }

    fn handle(&mut self, input: Input) {
        self.state.handle(input, Instant::now());
    }

    fn receive(&mut self, received: Result<Option<Incoming>, SourceError>) {
        match received {
            Ok(Some(incoming)) => {
                let memory = self.instance.memory.reserve(incoming.envelope().memory_size());
                let mut delivery = UnackedDelivery::new(incoming, memory);
                delivery.interest = self.context.processor.interest(&delivery.event());
                self.handle(Input::Received(delivery));
            }
            Ok(None) => self.handle(Input::SourceClosed),
            Err(error) => self.fail(error.into()),
        }
    }

    fn finish_job(&mut self, result: Result<JobEnd, JoinError>) {
        let mut end = match result.map_err(JoinError::try_into_panic) {
            Ok(end) => end,
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(cancelled)) => {
                JobEnd { abort: Some(Abort::Fatal(ConsumerError::Ended(cancelled))), ..JobEnd::default() }
            }
        };
        if let Some(Abort::Fatal(error)) = end.abort.take_if(|abort| matches!(abort, Abort::Fatal(_))) {
            self.fail(error);
        }
        self.handle(Input::JobEnded(end));
    }

    fn fail(&mut self, error: ConsumerError) {
        self.fatal.get_or_insert(error);
        // Jobs that retry indefinitely would otherwise keep the error from being returned.
        self.instance.shutdown.cancel();
        self.handle(Input::Shutdown);
    }
}
