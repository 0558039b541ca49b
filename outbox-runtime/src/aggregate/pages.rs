//! Writes the rows of the roots in one save, a page of roots at a time.
//!
//! The saves of a page run on seats, in rounds. Each round advances them in order, so no two hooks run at once, and then
//! executes their requests together. That reorders the writes, which a hook's SQL, a trigger or a constraint can notice.
//! The first root of each kind is therefore written alone, to observe its hooks, and the catalogue shows the triggers.
//! Anything else shows too late, so a page runs in a savepoint, and can be undone and written singly.

use std::mem;

use futures_util::future::BoxFuture;

use super::{
    bulk::{
        connection::RowConnection,
        executor::{Executor, MAX_ROWS, MIN_ROWS, Mode, Savepoint, properties},
        seat::{Posted, Seat, Step},
    },
    change::{Change, EarlierWrites},
    children::relation::Table,
    error::WriteError,
    hook_connection::Gate,
    save_transaction::SaveFailure,
    untyped::Node,
};
use crate::db::{ConnectionRef, is_invalid_data};

/// Writes `changes` in key order, and returns the stored roots in the order of `changes`.
pub(super) async fn write_rows(
    table: &'static Table,
    changes: &mut [Change],
    tx: ConnectionRef<'_>,
) -> Result<Vec<Node>, SaveFailure> {
    let mut in_key_order: Vec<_> = changes.iter_mut().enumerate().collect();
    if in_key_order.len() > 1 {
        in_key_order.sort_by_cached_key(|(_, change)| {
            // Rows with database-generated keys cannot conflict, so they go last.
            let key = change.row.key().map(|key| format!("{key:?}"));
            (key.is_none(), key)
        });
    }
    let (indices, mut changes): (Vec<_>, Vec<_>) = in_key_order.into_iter().unzip();
    // Two roots could write one shared child.
    let mut may_share = !table.has_shared_children && !changes.iter().any(|change| change.is_mock);
    let (mut earlier, gate) = (EarlierWrites::default(), Gate::open());
    let (mut stored, mut observed, mut mode) = (Vec::new(), Vec::new(), None);
    while let Some(rest) = changes.get_mut(stored.len()..).filter(|rest| !rest.is_empty()) {
        may_share &= !earlier.has_side_effects && !gate.was_reached();
        let is_observed = |change: &&&mut Change| change.kind().is_none_or(|kind| observed.contains(&kind));
        let length = if may_share { rest.iter().take(MAX_ROWS).take_while(is_observed).count() } else { 0 };
        if let Some(page) = rest.get_mut(..length).filter(|page| page.len() >= MIN_ROWS) {
            let written = write_page(table, page, &mut mode, tx).await;
            let written = written.map_err(|error| SaveFailure::from_write(table.aggregate, error, true))?;
            may_share = written.len() == length;
            earlier.has_written |= !written.is_empty();
            stored.extend(written);
        } else if let Some(change) = rest.first_mut() {
            observed.extend(change.kind().filter(|kind| !observed.contains(kind)));
            let rows = RowConnection::new(tx, change.is_mock).with_gate(&gate);
            stored.push(change.write(&mut earlier, rows).await?);
        }
    }
    let mut stored: Vec<_> = indices.into_iter().zip(stored).collect();
    stored.sort_by_key(|(index, _)| *index);
    Ok(stored.into_iter().map(|(_, node)| node).collect())
}

/// Writes some or all of the roots, from the first one on. The rest must go singly, which also reports their errors.
fn write_page<'a>(
    table: &'static Table,
    page: &'a mut [&mut Change],
    mode: &'a mut Option<Mode>,
    tx: ConnectionRef<'a>,
) -> BoxFuture<'a, Result<Vec<Node>, WriteError>> {
    Box::pin(async move {
        if mode.is_none() {
            let found = properties(&table.writers()?, tx).await?;
            *mode = (!found.needs_single_rows).then_some(Mode::Page { has_unique_index: found.has_unique_index });
        }
        let Some(mode) = *mode else { return Ok(Vec::new()) };
        for change in page.iter() {
            // On a seat, this query would look like a hook's.
            change.check_defaults(RowConnection::new(tx, false)).await?;
        }
        let plans: Vec<_> = page.iter().map(|change| change.plans.clone()).collect();
        let savepoint = Savepoint::create(tx).await?;
        let stored = match interleave(page, Executor { tx, mode }).await {
            Ok(Some(stored)) => savepoint.release().await.map(|()| stored)?,
            Err(WriteError::Db(error)) if !is_invalid_data(&error) => return Err(error.into()),
            _ => savepoint.roll_back().await.map(|()| Vec::new())?,
        };
        // A save changes its plans even before it writes.
        for (change, plans) in page.iter_mut().zip(plans).skip(stored.len()) {
            change.plans = plans;
        }
        Ok(stored)
    })
}

/// Ends the page before a save that fails, or whose hook is about to send SQL. Returns `None` if it is too late for
/// that, because that save or a later one has written.
async fn interleave(page: &mut [&mut Change], executor: Executor<'_>) -> Result<Option<Vec<Node>>, WriteError> {
    let seats: Vec<_> = page.iter().map(|_| Seat::default()).collect();
    let mut running = Vec::with_capacity(page.len());
    for (index, (change, seat)) in page.iter_mut().zip(&seats).enumerate() {
        running.push((index, seat, change.write_on_seat(RowConnection::seated(seat, executor.tx))));
    }
    let (mut stored, mut last_writer) = (vec![None; seats.len()], None);
    while !running.is_empty() {
        let (mut requests, mut replies) = (Vec::new(), Vec::new());
        for (index, seat, mut save) in mem::take(&mut running) {
            match seat.advance(&mut save).await {
                Step::Posted(Posted { request, reply }) => {
                    last_writer = last_writer.max(request.is_write().then_some(index));
                    requests.push(request);
                    replies.push(reply);
                    running.push((index, seat, save));
                }
                Step::Done(node @ Some(_)) => _ = stored.get_mut(index).map(|slot| *slot = node),
                Step::Done(None) | Step::Sql if last_writer < Some(index) => {
                    stored.truncate(index);
                    break;
                }
                Step::Done(None) | Step::Sql => return Ok(None),
            }
        }
        for (reply, outcomes) in replies.into_iter().zip(executor.run_all(requests).await?) {
            let _ = reply.send(outcomes);
        }
    }
    Ok(stored.into_iter().collect())
}
