//! Creates or claims the records of a replay, of which each of its logs stores one.

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{
    config::ReplayConfig,
    error::ReplayError,
    gaps,
    lease::{Log, save_all},
};
use crate::event::{SHARED_SEQUENCE_ID, is_shared_sequence};
use crate::store::outbox::replays::{self, Checkpoint, ClaimError, ReplaySpec, ReplayState};

/// Creates and leases a replay, and closes the rebuild that it replaces.
pub(super) async fn create(
    dbs: &[DatabaseConnection],
    id: Uuid,
    spec: ReplaySpec,
    config: &ReplayConfig,
) -> Result<Vec<Log>, ReplayError> {
    let spec = resolve(dbs, spec).await?;
    if spec.sequence_name.as_deref().is_some_and(is_shared_sequence)
        && spec.sequence_id.as_ref().is_some_and(|id| id != SHARED_SEQUENCE_ID)
    {
        return Err(ReplayError::InvalidConfig(
            "cannot select one aggregate of a shared sequence; omit the aggregate ID".into(),
        ));
    }
    let (mut logs, mut replaced) = (Vec::new(), Vec::new());
    let attempt = async {
        for db in dbs {
            if let Some(checkpoint) = claim_replaced(db, &spec, config).await? {
                replaced.push(Log { db: db.clone(), checkpoint });
            }
        }
        // Insert first, so that cleanup cannot delete events after the gap check has seen them.
        for db in dbs {
            if !logs.is_empty() && !matches!(replays::claim(db, id, config.lease).await?, Err(ClaimError::NotFound)) {
                return Err(ReplayError::InvalidConfig("the same log was given twice".into()));
            }
            logs.push(Log { db: db.clone(), checkpoint: replays::insert(db, id, spec.clone(), config.lease).await? });
        }
        check_history(&logs, config).await?;
        let is_closed = save_all(&mut replaced, ReplayState::Done, config.lease).await?;
        config.replaces.filter(|_| !is_closed).map_or(Ok(()), |old| Err(ReplayError::AlreadyRunning(old)))
    };
    let result: Result<(), ReplayError> = Box::pin(attempt).await;
    if let Err(error) = result {
        let closed = save_all(&mut logs, ReplayState::Done, config.lease).await;
        save_all(&mut replaced, ReplayState::Failed, config.lease).await.and(closed)?;
        return Err(error);
    }
    Ok(logs)
}

/// Selects the same sequences in every log. Only some of them may know the new name of a renamed aggregate.
async fn resolve(dbs: &[DatabaseConnection], mut spec: ReplaySpec) -> Result<ReplaySpec, ReplayError> {
    for db in dbs {
        spec = replays::resolve(db, spec).await?;
        if spec.sequence_name != spec.aggregate_type {
            break;
        }
    }
    Ok(ReplaySpec { other_logs: dbs.len().saturating_sub(1), ..spec })
}

/// Leases an existing replay, which must have been started with the same `target` and logs.
pub(super) async fn resume(
    dbs: &[DatabaseConnection],
    id: Uuid,
    target: Option<String>,
    config: &ReplayConfig,
) -> Result<Vec<Log>, ReplayError> {
    let mut logs = Vec::new();
    let attempt = async {
        for db in dbs {
            let checkpoint = match replays::claim(db, id, config.lease).await? {
                Ok(checkpoint) => checkpoint,
                Err(ClaimError::NotFound) => return Err(ReplayError::NotFound(id)),
                Err(ClaimError::Done(_)) => return Err(ReplayError::AlreadyCompleted(id)),
                Err(ClaimError::Running) => return Err(ReplayError::AlreadyRunning(id)),
            };
            let (stored, count) = (checkpoint.spec.target.clone(), checkpoint.spec.other_logs.saturating_add(1));
            logs.push(Log { db: db.clone(), checkpoint });
            if stored != target {
                let describe = |target: Option<String>| target.unwrap_or_else(|| "replay to a publisher".to_owned());
                let (stored, given) = (describe(stored), describe(target.clone()));
                return Err(ReplayError::TargetMismatch { replay_id: id, stored, given });
            }
            if count != dbs.len() {
                return Err(ReplayError::InvalidConfig(format!(
                    "rebuild {id} was started with {count} log(s), not {}; pass the same logs, or replace it",
                    dbs.len()
                )));
            }
        }
        check_history(&logs, config).await
    };
    let result: Result<(), ReplayError> = Box::pin(attempt).await;
    if let Err(error) = result {
        save_all(&mut logs, ReplayState::Failed, config.lease).await?;
        return Err(error);
    }
    Ok(logs)
}

/// Checks the part of each log that its initial scan has yet to read. Later passes check each deferred aggregate when
/// they read it.
async fn check_history(logs: &[Log], config: &ReplayConfig) -> Result<(), ReplayError> {
    for (index, Log { db, checkpoint }) in logs.iter().enumerate() {
        if checkpoint.pass == 0 {
            let mut others: Vec<_> = logs.iter().map(|log| log.db.clone()).collect();
            others.remove(index);
            gaps::check_history(db, &others, &checkpoint.spec, config.gaps, &checkpoint.cursor).await?;
        }
    }
    Ok(())
}

/// Checks that `spec` can replace the rebuild in `config.replaces`. If that rebuild is unfinished, leases it so that
/// no other process resumes it.
async fn claim_replaced(
    db: &DatabaseConnection,
    spec: &ReplaySpec,
    config: &ReplayConfig,
) -> Result<Option<Checkpoint>, ReplayError> {
    let Some(id) = config.replaces else { return Ok(None) };
    let (old_spec, checkpoint) = match replays::claim(db, id, config.lease).await? {
        Ok(checkpoint) => (checkpoint.spec.clone(), Some(checkpoint)),
        Err(ClaimError::Done(old_spec)) => (*old_spec, None),
        // The selection is unknown, so assume that it included everything.
        Err(ClaimError::NotFound) => (ReplaySpec::default(), None),
        Err(ClaimError::Running) => return Err(ReplayError::AlreadyRunning(id)),
    };
    let error = if spec.sequence_name.is_some() && spec.sequence_name != old_spec.sequence_name {
        ReplayError::NotCovered { aggregate_type: old_spec.aggregate_type.unwrap_or_else(|| "every type".to_owned()) }
    } else if let Some(stored) = old_spec.target
        && spec.target.as_ref() != Some(&stored)
    {
        ReplayError::TargetMismatch { replay_id: id, stored, given: spec.target.clone().unwrap_or_default() }
    } else {
        return Ok(checkpoint);
    };
    if let Some(mut checkpoint) = checkpoint {
        replays::save(db, &mut checkpoint, ReplayState::Failed, config.lease).await?;
    }
    Err(error)
}
