//! Answers the requests of a group's calls.
//!
//! The calls are served in *waves*, each with at most one call per row. A later call on a row therefore sees all writes
//! of the earlier one, and constraints see every state.

use std::{collections::HashSet, mem, time::Duration};

use sea_orm::DbErr;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::member::{Member, Message, VerdictSender, abandoned};
use crate::aggregate::{
    bulk::{
        executor::Executor,
        request::{Outcome, Request},
        seat::Posted,
    },
    children::relation::Table,
    error::WriteError,
    outgoing::Outgoing,
    untyped::UntypedRow,
};

/// The wait for a call is counted in ticks, so that a stall of the whole process uses only one.
const TICKS: u32 = 5;

pub(super) struct Waves<'a> {
    table: &'static Table,
    executor: Executor<'a>,
    /// A locked root row, as the last statement has returned it. The next call on that row need not read it.
    latest: Option<UntypedRow>,
    /// A write of a root has found no trigger. Its lock on the table keeps a migration from adding one.
    lacks_triggers: bool,
    ticks: Interval,
    /// The calls that have no further request, in order. Some are still building their events.
    served: Vec<(Member, Option<Outgoing>)>,
}

impl<'a> Waves<'a> {
    pub(super) fn new(
        table: &'static Table,
        executor: Executor<'a>,
        locked: Option<UntypedRow>,
        max_wait: Duration,
    ) -> Self {
        let mut ticks = interval(max_wait / TICKS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { table, executor, latest: locked, lacks_triggers: false, ticks, served: Vec::new() }
    }

    /// Serves the calls until each is ready to commit or has left. Adds the former to `ready`, and returns their events
    /// and timers.
    pub(super) async fn serve(
        mut self,
        mut waiting: Vec<Member>,
        ready: &mut Vec<VerdictSender>,
    ) -> Result<Vec<Outgoing>, WriteError> {
        while !waiting.is_empty() {
            let mut rows = HashSet::new();
            let is_next = |member: &mut Member| member.row.clone().is_none_or(|row| rows.insert(row));
            let wave = waiting.extract_if(.., is_next).filter(|member| !member.verdict.is_cancelled()).collect();
            self.serve_wave(wave).await?;
        }
        let mut all = Vec::with_capacity(self.served.len());
        for (mut member, outgoing) in mem::take(&mut self.served) {
            all.push(match outgoing {
                Some(outgoing) => outgoing,
                None => match self.next_message(&mut member).await? {
                    Some(Message::Commit(outgoing)) => outgoing,
                    _ => return Err(failed_after_write().into()),
                },
            });
            ready.push(member.verdict);
        }
        Ok(all)
    }

    async fn serve_wave(&mut self, mut members: Vec<Member>) -> Result<(), WriteError> {
        while !members.is_empty() {
            let mut requests = Vec::new();
            for mut member in mem::take(&mut members) {
                match self.next_message(&mut member).await? {
                    Some(Message::Request(posted)) => {
                        member.has_written |= posted.request.is_write();
                        requests.push(posted);
                        members.push(member);
                    }
                    Some(Message::Commit(outgoing)) => self.served.push((member, Some(outgoing))),
                    None if member.has_written => return Err(failed_after_write().into()),
                    None => {}
                }
            }
            if !requests.is_empty() {
                self.answer(requests).await?;
            }
            // Such calls are done with their rows, so the next wave need not wait for their events.
            if self.lacks_triggers && self.table.is_childless() && members.iter().all(|member| member.has_written) {
                self.served.extend(members.drain(..).map(|member| (member, None)));
            }
        }
        Ok(())
    }

    /// Returns `None` if the call has left.
    async fn next_message(&mut self, member: &mut Member) -> Result<Option<Message>, DbErr> {
        // The first tick may be overdue.
        for _ in 0..=TICKS {
            tokio::select! {
                biased;
                message = member.messages.recv() => return Ok(message),
                _ = self.ticks.tick() => {}
            }
        }
        Err(abandoned("a call is too slow"))
    }

    async fn answer(&mut self, posted: Vec<Posted>) -> Result<(), WriteError> {
        let (mut requests, replies): (Vec<_>, Vec<_>) =
            posted.into_iter().map(|each| (each.request, each.reply)).unzip();
        if self.lacks_triggers {
            requests.iter_mut().for_each(Request::skip_trigger_check);
        }
        let root = self.table.writer()?;
        let only = requests.first().filter(|request| requests.len() == 1 && request.is_single_row_of(root));
        let is_write = only.map(Request::is_write);
        let outcomes = match self.latest.take().filter(|row| only.is_some_and(|request| request.only_reads(row))) {
            Some(row) => vec![vec![Outcome::Row { row, has_triggers: false }]],
            None => self.executor.run_all(requests).await?,
        };
        if let Some((is_write, Outcome::Row { row, has_triggers: false })) =
            is_write.zip(outcomes.iter().flatten().next())
        {
            self.lacks_triggers |= is_write;
            self.latest = Some(row.clone());
        }
        for (reply, outcomes) in replies.into_iter().zip(outcomes) {
            let _ = reply.send(outcomes);
        }
        Ok(())
    }
}

/// A row must not commit without its events.
fn failed_after_write() -> DbErr {
    abandoned("a call has failed after a write")
}
