//! Replays into the tables of a consumer.

use std::{fmt, time::Duration};

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{
    Replay, ReplayError, Selection,
    target::{Beginning, Broken, Manner, Receipt, Receive},
};
use crate::{
    consumer::{ConsumeError, Consumer, Halt, HandlerError, Handlers, NotCleared, Received, Replayed, Through},
    db::Tx,
    event::Envelope,
};

/// A consumer that is given the log to catch up on what it has missed: see [`Replay::redeliver`].
///
/// ```
/// use outbox_runtime::{Handlers, replay::Redelivery, replay::Replay};
///
/// fn id_of<H: Handlers>(replay: &Replay<Redelivery<H>>) -> uuid::Uuid {
///     replay.id()
/// }
/// ```
pub struct Redelivery<H>(Result<Replayed<H>, ConsumeError>);

/// A consumer whose state is built anew from the log: see [`Replay::rebuild`].
///
/// ```
/// use outbox_runtime::{replay::Rebuild, replay::Replay};
///
/// fn show<H, R>(replay: &Replay<Rebuild<H, R>>) -> String {
///     format!("{replay:?}")
/// }
/// ```
pub struct Rebuild<H, R> {
    consumer: Result<Replayed<H>, ConsumeError>,
    reset: R,
}

impl<T> Replay<T> {
    /// Nothing is published: a lease must outlast one look at the clock.
    fn into_tables(mut self) -> Self {
        self.publish_timeout = Duration::from_secs(1);
        self
    }
}

impl<H: Handlers> Replay<Redelivery<H>> {
    /// Hands what is selected to a consumer, whose inbox stands: what it has had is a duplicate, what it has missed is
    /// applied in sequence. Its runs may go on meanwhile.
    ///
    /// Events are settled as if they were delivered: one that comes before its predecessor is parked, and what is applied has
    /// its effects outside the database too ([`Delivery::is_replay`](crate::Delivery::is_replay) says `false`). Of an
    /// aggregate that the consumer has never seen everything is missing: it waits for number 1, unless gaps are accepted. An event that later
    /// ones have passed and that the inbox does not know (it was forgotten, or given up as a gap) is named in
    /// [`Outcome::passed`](super::Outcome::passed) and changes nothing. `db` is the database of the log, which need not be
    /// the consumer's.
    ///
    /// ```
    /// use outbox_runtime::{Consumer, EventSet, HandlerError, Tx, Delivery, replay::Replay, replay::ReplayError, replay::Selection};
    ///
    /// async fn catch_up<E: EventSet>(
    ///     log: sea_orm::DatabaseConnection,
    ///     db: sea_orm::DatabaseConnection,
    /// ) -> Result<u64, ReplayError> {
    ///     let consumer = Consumer::builder(db, "billing").on(async |_: E, _: Delivery, _: &Tx| Ok(()));
    ///     Ok(Replay::redeliver(log, Selection::of("order"), consumer).run().await?.sent)
    /// }
    /// ```
    pub fn redeliver(db: DatabaseConnection, selection: Selection, consumer: Consumer<H>) -> Self {
        Self::begin(db, selection, |stop| Redelivery(consumer.replayed(stop))).into_tables()
    }

    /// Goes on with a redelivery that was stopped, failed, or was cut off: see [`Replay::resume`].
    pub fn resume_redelivery(db: DatabaseConnection, replay_id: Uuid, consumer: Consumer<H>) -> Self {
        Self::go_on(db, replay_id, |stop| Redelivery(consumer.replayed(stop))).into_tables()
    }
}

impl<H: Handlers, R> Replay<Rebuild<H, R>>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
{
    /// Builds the state of a consumer anew. One transaction clears its inbox and its positions and runs `reset`, which
    /// deletes what its handlers have written; then the log is applied from its beginning.
    ///
    /// Events that come meanwhile are parked, and follow in sequence when it is done; no run of the consumer need be
    /// stopped, but all must be of this version of the library at least. It waits for events that are pending, so a
    /// relay must run.
    ///
    /// What the consumer had applied before bears the header [`REPLAY_HEADER`](crate::REPLAY_HEADER): handlers leave out effects
    /// outside the database ([`Delivery::is_replay`](crate::Delivery::is_replay)). So does what is older than the consumer.
    /// What it had not applied comes without: parked events, as they were delivered, and those that were on their way. Repairs
    /// of parked events ([`admin::parked`](crate::admin::parked)) are made again.
    ///
    /// Select everything that the consumer takes: [`Selection::all`], or [`Selection::of`] one type of aggregates; other
    /// conditions are refused, and so is a type too few. If it is stopped or fails, the state stays half built and live
    /// events stay parked, until it is resumed ([`Replay::resume_rebuild`]) or another takes its place
    /// ([`Replay::instead_of`]). `db` is the database of the log, which need not be the consumer's.
    ///
    /// ```
    /// use outbox_runtime::{Consumer, Delivery, EventSet, Tx, replay::Outcome, replay::Replay, replay::ReplayError, replay::Selection};
    /// use sea_orm::ConnectionTrait as _;
    ///
    /// async fn rebuild<E: EventSet>(
    ///     log: sea_orm::DatabaseConnection,
    ///     db: sea_orm::DatabaseConnection,
    /// ) -> Result<Outcome, ReplayError> {
    ///     let consumer = Consumer::builder(db, "billing").on(async |_: E, _: Delivery, _: &Tx| Ok(()));
    ///     let reset = async |tx: &Tx| {
    ///         tx.execute_unprepared("DELETE FROM bills").await?;
    ///         Ok(())
    ///     };
    ///     Replay::rebuild(log, Selection::of("order"), consumer, reset).run().await
    /// }
    /// ```
    pub fn rebuild(db: DatabaseConnection, selection: Selection, consumer: Consumer<H>, reset: R) -> Self {
        Self::begin(db, selection, |stop| Rebuild { consumer: consumer.replayed(stop), reset }).into_tables()
    }

    /// Goes on with a rebuild that was stopped, failed, or was cut off: see [`Replay::resume`]. The state is cleared, and
    /// `reset` run, only if it was not before.
    pub fn resume_rebuild(db: DatabaseConnection, replay_id: Uuid, consumer: Consumer<H>, reset: R) -> Self {
        Self::go_on(db, replay_id, |stop| Rebuild { consumer: consumer.replayed(stop), reset }).into_tables()
    }

    /// Takes the place of a rebuild that did not come to its end, and that will not be resumed: it is over, and what it
    /// has built is cleared. It must not be running, and what it had selected must be selected again.
    pub fn instead_of(mut self, former: Uuid) -> Self {
        self.instead_of = Some(former);
        self
    }
}

impl<H: Handlers> Receive for Redelivery<H> {
    fn name(&self) -> Option<String> {
        Some(format!("redelivery to {}", self.0.as_ref().map_or("", Replayed::name)))
    }

    /// What was missed is applied as if it had been delivered; a rebuild marks what it applies for the second time.
    fn marks(&self) -> bool {
        false
    }

    fn refuses(&self, _: &Selection) -> Option<&'static str> {
        None
    }

    async fn begin(&self, _: Beginning<'_>) -> Result<bool, Broken> {
        let consumer = found(&self.0)?;
        consumer.open().await?;
        match consumer.wanted_by().await? {
            Some(other) => Err(ReplayError::BeingRebuilt(other).into()),
            None => Ok(true),
        }
    }

    async fn receive(&self, event: &Envelope, manner: Manner) -> Result<Receipt, Broken> {
        receive(&self.0, event, Through::Redelivery { over_gaps: manner.over_gaps }, manner).await
    }

    async fn end(&self, _: Uuid) -> Result<(), Broken> {
        Ok(())
    }
}

impl<H: Handlers, R> Receive for Rebuild<H, R>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
{
    fn name(&self) -> Option<String> {
        Some(format!("rebuild of {}", self.consumer.as_ref().map_or("", Replayed::name)))
    }

    fn marks(&self) -> bool {
        false
    }

    fn refuses(&self, selected: &Selection) -> Option<&'static str> {
        let selected = &selected.0;
        let conditions = [
            (selected.aggregate_id.is_some(), "aggregate"),
            (selected.first_sequence.is_some() || selected.last_sequence.is_some(), "sequences"),
            (selected.event_type.is_some(), "event_type"),
            (selected.recorded_from.is_some() || selected.recorded_until.is_some(), "recorded"),
        ];
        conditions.into_iter().find_map(|(is_set, name)| is_set.then_some(name))
    }

    async fn begin(&self, beginning: Beginning<'_>) -> Result<bool, Broken> {
        let consumer = found(&self.consumer)?;
        consumer.open().await?;
        let Beginning { id, selected, is_under_way, instead_of } = beginning;
        if is_under_way && consumer.wanted_by().await? != Some(id) {
            // It went to its end and could not say so, or another has taken its place: clearing it again would leave
            // out what it has sent.
            return if consumer.was_last(id).await? { Ok(false) } else { Err(ReplayError::TakenOver(id).into()) };
        }
        let covers = |ty: &str| selected.0.aggregate_type.as_deref().is_none_or(|one| one == ty);
        let refused = match consumer.clear(id, instead_of, covers, &self.reset).await {
            Ok(is_to_go_on) => return Ok(is_to_go_on),
            Err(NotCleared::Halt(halt)) => return Err(halt.into()),
            Err(NotCleared::Wanted(other)) => ReplayError::BeingRebuilt(other),
            Err(NotCleared::Lost) => ReplayError::TakenOver(id),
            Err(NotCleared::NotCovered(aggregate_type)) => ReplayError::NotCovered { aggregate_type },
            Err(NotCleared::Reset(error)) => ReplayError::Reset(error.into_inner()),
        };
        Err(refused.into())
    }

    async fn receive(&self, event: &Envelope, manner: Manner) -> Result<Receipt, Broken> {
        let through = Through::Rebuild { replay: manner.id, over_gaps: manner.over_gaps };
        receive(&self.consumer, event, through, manner).await
    }

    async fn end(&self, id: Uuid) -> Result<(), Broken> {
        if found(&self.consumer)?.finish(id).await? { Ok(()) } else { Err(ReplayError::TakenOver(id).into()) }
    }
}

fn found<H>(consumer: &Result<Replayed<H>, ConsumeError>) -> Result<&Replayed<H>, ReplayError> {
    consumer.as_ref().map_err(|error| ReplayError::Setting(error.to_string()))
}

async fn receive<H: Handlers>(
    consumer: &Result<Replayed<H>, ConsumeError>,
    event: &Envelope,
    through: Through,
    manner: Manner,
) -> Result<Receipt, Broken> {
    Ok(match found(consumer)?.receive(event.clone(), through, manner.strict).await? {
        Received::Settled => Receipt::Taken,
        Received::Parked(error) => Receipt::PutAside(error),
        Received::Passed => Receipt::Passed,
        Received::Hole(wanted) => Receipt::Hole(wanted),
        Received::TakenOver => return Err(ReplayError::TakenOver(manner.id).into()),
        Received::Undecodable(error) => Receipt::Undecodable(error),
        Received::Failed(error) => Receipt::Failed(error),
        Received::Refused(error) => Receipt::Failed(error.into()),
    })
}

impl From<Halt> for Broken {
    fn from(halt: Halt) -> Self {
        match halt {
            Halt::Stopped => Self::Stopped,
            Halt::Broken(error) => Self::Error(ReplayError::Consumer(error)),
        }
    }
}

impl<H> fmt::Debug for Redelivery<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redelivery").finish_non_exhaustive()
    }
}

impl<H, R> fmt::Debug for Rebuild<H, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rebuild").finish_non_exhaustive()
    }
}
