//! What became of a consumer's calls to others: one row for each step of an event, written outside of any transaction.

use std::time::Duration;

use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult, SqlErr, Value};
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    store::dialect::{Dialect, millis},
    telemetry::metrics,
};

/// How far a step has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EffectState {
    /// The call was about to be made: perhaps it was.
    Started,
    Succeeded,
    /// The destination has said no.
    Failed,
    /// No answer has come.
    Unknown,
}

impl EffectState {
    const ALL: [Self; 4] = [Self::Started, Self::Succeeded, Self::Failed, Self::Unknown];

    fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// A step that was begun before.
#[derive(Debug)]
pub(crate) struct Effect {
    pub(crate) state: EffectState,
    pub(crate) call_id: Uuid,
    pub(crate) attempts: i32,
    /// Whoever began it last may still be at it for so long.
    pub(crate) busy_for: Duration,
    pub(crate) response: Stored,
}

/// The response of a step that has succeeded: its JSON, or why it was not kept.
pub(crate) type Stored = Result<String, String>;

/// Which step of an event, by part and name.
pub(crate) type Place<'a> = (i32, &'a str);

/// The calls that one consumer makes for one event.
#[derive(Clone, Debug)]
pub(crate) struct Effects {
    dialect: Dialect,
    consumer: String,
    event_id: Uuid,
}

impl Effects {
    pub(crate) fn new(dialect: Dialect, consumer: String, event_id: Uuid) -> Self {
        Self { dialect, consumer, event_id }
    }

    /// Writes that the call is about to be made, for the first time. `false`: the step was begun before.
    pub(crate) async fn begin(
        &self,
        db: &DatabaseConnection,
        place: Place<'_>,
        call: Uuid,
        longest: Duration,
    ) -> Result<bool, StoreError> {
        let more = [self.dialect.uuid(call), millis(longest).into()];
        match self.run(db, self.dialect.effects().begin, place, more).await {
            // `MariaDB`: another run has begun it at this instant.
            Err(StoreError::Db(error)) if matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))) => {
                Ok(false)
            }
            changed => Ok(changed? == 1),
        }
    }

    pub(crate) async fn look(&self, db: &DatabaseConnection, place: Place<'_>) -> Result<Option<Effect>, StoreError> {
        let look = self.dialect.statement(self.dialect.effects().look, self.at(place, []));
        let Some(row) = autocommit::query_one(db, &look).await? else { return Ok(None) };
        let state: String = row.try_get("", "state")?;
        let known = EffectState::ALL.into_iter().find(|known| known.as_str() == state);
        let busy_for: i64 = row.try_get("", "busy_for")?;
        Ok(Some(Effect {
            state: known.ok_or(StoreError::Corrupt { table: "consumer_effects", found: state })?,
            call_id: self.dialect.get_uuid(&row, "call_id")?,
            attempts: row.try_get("", "attempt_count")?,
            busy_for: Duration::from_millis(u64::try_from(busy_for).unwrap_or(0)),
            response: response(&row)?,
        }))
    }

    /// As [`begin`](Self::begin), after the call `before`. `false`: that is not the last any more, or it has succeeded.
    pub(crate) async fn repeat(
        &self,
        db: &DatabaseConnection,
        place: Place<'_>,
        call: Uuid,
        longest: Duration,
        before: Uuid,
    ) -> Result<bool, StoreError> {
        let more = [self.dialect.uuid(call), millis(longest).into(), self.dialect.uuid(before)];
        Ok(self.run(db, self.dialect.effects().repeat, place, more).await? == 1)
    }

    /// Whoever hears of a success writes it down, whatever others have tried meanwhile.
    pub(crate) async fn succeed(
        &self,
        db: &DatabaseConnection,
        place: Place<'_>,
        response: &Stored,
    ) -> Result<(), StoreError> {
        let more = [response.as_ref().ok().cloned().into(), response.as_ref().err().cloned().into()];
        self.run(db, self.dialect.effects().succeed, place, more).await?;
        metrics::count_call(&self.consumer, EffectState::Succeeded.as_str());
        Ok(())
    }

    /// Writes what else has become of the call, if it is still the last.
    pub(crate) async fn fail(
        &self,
        db: &DatabaseConnection,
        place: Place<'_>,
        call: Uuid,
        state: EffectState,
        error: &str,
    ) -> Result<(), StoreError> {
        let more = [self.dialect.uuid(call), state.as_str().into(), error.into()];
        self.run(db, self.dialect.effects().fail, place, more).await?;
        metrics::count_call(&self.consumer, state.as_str());
        Ok(())
    }

    /// All that have succeeded, by part and name.
    pub(crate) async fn succeeded(&self, tx: &impl ConnectionTrait) -> Result<Vec<(i32, String, Stored)>, DbErr> {
        let values = [(&self.consumer).into(), self.dialect.uuid(self.event_id)];
        let rows = tx.query_all_raw(self.dialect.statement(self.dialect.effects().succeeded, values)).await?;
        rows.iter().map(|row| Ok((row.try_get("", "part")?, row.try_get("", "step")?, response(row)?))).collect()
    }

    fn at<const N: usize>(&self, (part, step): Place<'_>, more: [Value; N]) -> Vec<Value> {
        let mut values = vec![(&self.consumer).into(), self.dialect.uuid(self.event_id), part.into(), step.into()];
        values.extend(more);
        values
    }

    async fn run<const N: usize>(
        &self,
        db: &DatabaseConnection,
        text: &str,
        place: Place<'_>,
        more: [Value; N],
    ) -> Result<u64, StoreError> {
        autocommit::execute(db, &self.dialect.statement(text, self.at(place, more))).await
    }
}

fn response(row: &QueryResult) -> Result<Stored, DbErr> {
    let response: Option<String> = row.try_get("", "response")?;
    let error: Option<String> = row.try_get("", "last_error")?;
    Ok(response.ok_or_else(|| error.unwrap_or_default()))
}
