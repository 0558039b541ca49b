//! Creates or claims the stored record of a replay.

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{config::ReplayConfig, error::ReplayError, gaps};
use crate::event::{SHARED_SEQUENCE_ID, is_shared_sequence};
use crate::store::outbox::replays::{self, Checkpoint, ClaimError, ReplaySpec, ReplayState};

/// Creates and leases a replay, and closes the rebuild that it replaces.
pub(super) async fn create(
    db: &DatabaseConnection,
    id: Uuid,
    spec: ReplaySpec,
    config: &ReplayConfig,
) -> Result<Checkpoint, ReplayError> {
    if spec.sequence_name.as_deref().is_some_and(is_shared_sequence)
        && spec.sequence_id.as_ref().is_some_and(|id| id != SHARED_SEQUENCE_ID)
    {
        return Err(ReplayError::InvalidConfig(
            "cannot select one aggregate of a shared sequence; omit the aggregate ID".into(),
        ));
    }
    let replaced = claim_replaced(db, &spec, config).await?;
    // Insert first, so that cleanup cannot delete events after the gap check has seen them.
    let mut checkpoint = replays::insert(db, id, spec, config.lease).await?;
    if let Err(error) = gaps::check_history(db, &checkpoint.spec, config.gaps, &checkpoint.cursor).await {
        replays::save(db, &mut checkpoint, ReplayState::Done, config.lease).await?;
        if let Some(mut replaced) = replaced {
            replays::save(db, &mut replaced, ReplayState::Failed, config.lease).await?;
        }
        return Err(error);
    }
    if let Some(mut replaced) = replaced
        && !replays::save(db, &mut replaced, ReplayState::Done, config.lease).await?
    {
        replays::save(db, &mut checkpoint, ReplayState::Done, config.lease).await?;
        return Err(ReplayError::AlreadyRunning(replaced.id));
    }
    Ok(checkpoint)
}

/// Leases an existing replay, which must have been started with the same `target`.
pub(super) async fn resume(
    db: &DatabaseConnection,
    id: Uuid,
    target: Option<String>,
    config: &ReplayConfig,
) -> Result<Checkpoint, ReplayError> {
    let mut checkpoint = match replays::claim(db, id, config.lease).await? {
        Ok(checkpoint) => checkpoint,
        Err(ClaimError::NotFound) => return Err(ReplayError::NotFound(id)),
        Err(ClaimError::Done(_)) => return Err(ReplayError::AlreadyCompleted(id)),
        Err(ClaimError::Running) => return Err(ReplayError::AlreadyRunning(id)),
    };
    let validation = if checkpoint.spec.target != target {
        let describe = |target: Option<String>| target.unwrap_or_else(|| "replay to a publisher".to_owned());
        let (stored, given) = (describe(checkpoint.spec.target.clone()), describe(target));
        Err(ReplayError::TargetMismatch { replay_id: id, stored, given })
    } else if checkpoint.pass == 0 {
        gaps::check_history(db, &checkpoint.spec, config.gaps, &checkpoint.cursor).await
    } else {
        // Later passes check each deferred aggregate when they read it.
        Ok(())
    };
    if let Err(error) = validation {
        replays::save(db, &mut checkpoint, ReplayState::Failed, config.lease).await?;
        return Err(error);
    }
    Ok(checkpoint)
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
