//! `outbox top`: the status, again and again.

use std::{
    io::{IsTerminal as _, Write},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::time::{Instant, MissedTickBehavior};

use super::{
    answer::{Failure, plain, with},
    status,
};
use crate::admin;

/// Until Ctrl-C, or so many times.
pub(super) async fn top(
    db: &DatabaseConnection,
    every: Duration,
    times: Option<u32>,
    as_json: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Failure> {
    // Zero would be refused with a panic.
    let mut ticks = tokio::time::interval(every.max(Duration::from_millis(100)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let clears = std::io::stdout().is_terminal() && !as_json;
    // One for all: after the first has been asked for, Ctrl-C does nothing by itself any more.
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    let mut before: Option<(u64, Instant)> = None;
    for _ in 0..times.unwrap_or(u32::MAX) {
        let look = async {
            ticks.tick().await;
            admin::status(db).await
        };
        let seen = tokio::select! {
            seen = look => seen?,
            _ = &mut interrupted => return Ok(()),
        };
        let now = Instant::now();
        let change = before.map(|(pending, then)| per_second(pending, seen.backlog.pending, now - then));
        before = Some((seen.backlog.pending, now));
        if as_json {
            let line = with(status::json(&seen), [("pending_change_per_second", change.into())]);
            writeln!(out, "{line}")?;
        } else {
            let clear = if clears { "\x1b[2J\x1b[H" } else { "" };
            let change = change.map_or_else(String::new, |change| format!("backlog    {change:+.0} events a second\n"));
            writeln!(out, "{clear}{change}{}\n", plain(&status::screen(&seen)))?;
        }
        out.flush()?;
    }
    Ok(())
}

#[allow(clippy::cast_precision_loss, reason = "a rate is read by people")]
fn per_second(before: u64, now: u64, took: Duration) -> f64 {
    (now as f64 - before as f64) / took.as_secs_f64().max(0.001)
}
