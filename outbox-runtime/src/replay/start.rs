//! How a replay begins, or is taken up again.

use super::{Gaps, Replay, ReplayError, Selection, Start, target::Target};
use crate::store::outbox::{
    replays,
    replays::{Checkpoint, ClaimError, HistoryGap, LogPosition, ReplayState},
};

pub(super) async fn take<T: Target>(replay: &Replay<T>) -> Result<Checkpoint, ReplayError> {
    match &replay.start {
        Start::New(selection) => begin(replay, selection).await,
        Start::Resume => resume(replay).await,
    }
}

async fn begin<T: Target>(replay: &Replay<T>, selection: &Selection) -> Result<Checkpoint, ReplayError> {
    if let Some(condition) = replay.target.refuses(selection) {
        return Err(ReplayError::Partial(condition));
    }
    let former = take_former(replay, selection).await?;
    let mut selected = selection.0.clone();
    selected.target = replay.target.name();
    // First, so that cleanup spares what the look for gaps has found.
    let mut taken = replays::insert(&replay.db, replay.id, selected, replay.lease).await?;
    // Whoever asks for a time does not ask for the beginning.
    if let Err(error) = look_for_gaps(replay, &taken, None).await {
        replays::save(&replay.db, &mut taken, ReplayState::Done, replay.lease).await?;
        if let Some(mut former) = former {
            replays::save(&replay.db, &mut former, ReplayState::Failed, replay.lease).await?;
        }
        return Err(error);
    }
    if let Some(mut former) = former
        && !replays::save(&replay.db, &mut former, ReplayState::Done, replay.lease).await?
    {
        replays::save(&replay.db, &mut taken, ReplayState::Done, replay.lease).await?;
        return Err(ReplayError::Running(former.id));
    }
    Ok(taken)
}

async fn resume<T: Target>(replay: &Replay<T>) -> Result<Checkpoint, ReplayError> {
    let replay_id = replay.id;
    let mut taken = match replays::claim(&replay.db, replay_id, replay.lease).await? {
        Ok(taken) => taken,
        Err(ClaimError::NotFound) => return Err(ReplayError::Unknown(replay_id)),
        Err(ClaimError::Done(_)) => return Err(ReplayError::Done(replay_id)),
        Err(ClaimError::Running) => return Err(ReplayError::Running(replay_id)),
    };
    let looked = if taken.spec.target == replay.target.name() {
        let cursor = taken.cursor.clone();
        let after = (cursor.sequence > 0).then_some(&cursor);
        // Later passes look at each aggregate themselves.
        if taken.pass == 0 { look_for_gaps(replay, &taken, after).await } else { Ok(()) }
    } else {
        let name = |target: Option<String>| target.unwrap_or_else(|| "replay to a publisher".to_owned());
        let (stored, given) = (name(taken.spec.target.clone()), name(replay.target.name()));
        Err(ReplayError::OtherTarget { replay_id, stored, given })
    };
    if let Err(error) = looked {
        replays::save(&replay.db, &mut taken, ReplayState::Failed, replay.lease).await?;
        return Err(error);
    }
    Ok(taken)
}

/// Looks whether the log has the beginnings of all aggregates behind the cursor, and what follows on the cursor itself.
async fn look_for_gaps<T>(
    replay: &Replay<T>,
    taken: &Checkpoint,
    after: Option<&LogPosition>,
) -> Result<(), ReplayError> {
    let selected = &taken.spec;
    if replay.gaps == Gaps::Accept || selected.recorded_from.is_some() {
        return Ok(());
    }
    let wanted = selected.first_sequence.unwrap_or(1);
    if let Some(gap) = replays::find_history_gap(&replay.db, selected, after).await? {
        let HistoryGap { aggregate_type, aggregate_id, first_found: found } = gap;
        return Err(ReplayError::HistoryGap { aggregate_type, aggregate_id, wanted, found });
    }
    let Some(at) = after.filter(|at| at.sequence < i64::MAX) else { return Ok(()) };
    let next = LogPosition { sequence: at.sequence + 1, ..at.clone() };
    let is_selected = selected.last_sequence.is_none_or(|last| next.sequence <= last);
    if is_selected && !Selection(selected.clone()).has_holes() && replays::is_missing(&replay.db, &next).await? {
        let LogPosition { aggregate_type, aggregate_id, sequence: wanted } = next;
        return Err(ReplayError::HistoryGap { aggregate_type, aggregate_id, wanted, found: None });
    }
    Ok(())
}

/// The rebuild whose place this one takes, if it is not over: nobody else resumes it meanwhile.
async fn take_former<T: Target>(replay: &Replay<T>, selection: &Selection) -> Result<Option<Checkpoint>, ReplayError> {
    let Some(former) = replay.instead_of else { return Ok(None) };
    let (selected, taken) = match replays::claim(&replay.db, former, replay.lease).await? {
        Ok(taken) => (taken.spec.clone(), Some(taken)),
        Err(ClaimError::Done(selected)) => (*selected, None),
        // Nobody knows what it had selected.
        Err(ClaimError::NotFound) => Default::default(),
        Err(ClaimError::Running) => return Err(ReplayError::Running(former)),
    };
    let (stored, given) = (selected.target.clone(), replay.target.name());
    let former_selection = Selection(selected);
    let refused = if !selection.covers(&former_selection) {
        let every = || "every type".to_owned();
        Some(ReplayError::NotCovered { aggregate_type: former_selection.0.aggregate_type.unwrap_or_else(every) })
    } else if stored.is_some() && stored != given {
        let (stored, given) = (stored.unwrap_or_default(), given.unwrap_or_default());
        Some(ReplayError::OtherTarget { replay_id: former, stored, given })
    } else {
        None
    };
    let Some(refused) = refused else { return Ok(taken) };
    if let Some(mut taken) = taken {
        replays::save(&replay.db, &mut taken, ReplayState::Failed, replay.lease).await?;
    }
    Err(refused)
}
