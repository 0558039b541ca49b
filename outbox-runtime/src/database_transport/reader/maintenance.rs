//! Checks the database's settings, and deletes the cursors and the parts of the feed that no subscription needs.

use tokio::time::Instant;

use super::state::ReaderState;
use crate::{
    db::StoreError,
    store::{
        migrations::Schema,
        outbox::{cursors, fanout, feed},
        stats::database,
    },
};

pub(super) fn is_due(state: &ReaderState) -> bool {
    let is_quiet = state.subscribers.iter().all(|one| one.quietness.is_quiet());
    state.schedule.is_maintenance_due(is_quiet, Instant::now())
}

pub(super) async fn run(state: &mut ReaderState) -> Result<(), StoreError> {
    state.schedule.begin_maintenance();
    // A reader that cannot see the events must not look healthy.
    Schema::Outbox.check_settings(&state.db).await?;
    state.label = database::label(&state.db).await?;
    let lease = state.shortest(|options| options.lease);
    state.schedule.postpone_maintenance(lease, Instant::now());
    state.feed_writer.recheck();
    let has_more = if state.last.end > 0 {
        cursors::delete_obsolete(&state.db).await?;
        let has_discarded = fanout::delete_discarded(&state.db).await?;
        feed::trim(&state.db, state.last.end).await? || has_discarded
    } else {
        false
    };
    state.schedule.finish_maintenance(has_more, Instant::now());
    Ok(())
}
