//! Runs the checks that need only a [`Status`]. They send no statements, so the sampler runs them too.

use super::{
    consumers::{check_consumer, check_parked, check_progress, check_verification, check_versions},
    finding::Finding,
    projections::{check_documents, check_projection_lag},
    publishing::{check_backlog, check_feed, check_relays, check_slot, check_timers},
    sagas::check_saga,
};
use crate::admin::status::Status;

/// `unserved` are the consumers that wait for a relay, if the caller has looked for them. They raise no alert.
pub(crate) fn check_status(status: &Status, unserved: &[String]) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.producer_id.is_some() && (status.debezium_slot.is_none() || status.backlog.pending > 0) {
        findings.extend(check_relays(status, unserved));
    }
    findings.extend(check_backlog(status));
    findings.extend(check_feed(status));
    findings.extend(check_timers(status));
    findings.extend(status.debezium_slot.as_ref().map(check_slot));
    findings.extend(status.consumers.iter().flat_map(check_consumer));
    findings.extend(status.parked.iter().filter_map(|parked| check_parked(parked, &status.consumers)));
    findings.extend(status.consumers.iter().filter_map(check_progress));
    findings.extend(status.consumers.iter().filter_map(check_versions));
    findings.extend(status.consumers.iter().filter_map(check_documents));
    findings.extend(status.consumers.iter().filter_map(check_projection_lag));
    findings.extend(status.consumers.iter().map(check_verification));
    findings.extend(status.sagas.iter().flat_map(check_saga));
    findings
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use chrono::DateTime;
    use uuid::Uuid;

    use super::{Status, check_status};
    use crate::store::{
        inbox::{
            instances::ConsumerState,
            record::{ConsumerProgress, Verdict, Verification},
            sagas::SagaProblems,
        },
        parked_event::Reason,
        stats::{
            consumers::{ConsumerHealth, ConsumerInstance},
            overview::{LaneOwner, ParkedCount, RelayInfo},
            slots::{SlotInfo, SlotState},
        },
    };

    type Modification<T> = fn(&mut T);

    fn instance(state: ConsumerState, problem: Option<&str>, age_seconds: u64) -> ConsumerInstance {
        let (problem, age) = (problem.map(str::to_owned), Duration::from_secs(age_seconds));
        ConsumerInstance { id: Uuid::nil(), label: None, state, problem, age, quiet_for: None }
    }

    fn billing() -> ConsumerHealth {
        ConsumerHealth {
            name: "billing".to_owned(),
            alias: None,
            is_projection: false,
            is_index: false,
            failing_documents: 0,
            failing_for: None,
            has_rejected_documents: false,
            uses_broker: true,
            progress: ConsumerProgress::Live { lag: None },
            unbatched_reason: None,
            lacks_reader: false,
            mismatch: None,
            state: ConsumerState::Running,
            instances: vec![instance(ConsumerState::Running, None, 60)],
            stopped_for: None,
            paused_for: None,
            lag: Some(0),
            last_progress: None,
            last_error: None,
            has_lost_messages: false,
            verification: None,
            verification_age: None,
        }
    }

    /// Asserts which alerts are raised after `change` to a healthy database. `expected` omits the prefix `Outbox`.
    #[track_caller]
    fn expect(expected: &[&str], change: impl FnOnce(&mut Status)) {
        let relay = RelayInfo {
            relay: "relay".to_owned(),
            is_live: true,
            heartbeat_overdue: None,
            age: Duration::ZERO,
            lanes: 1,
            is_standby: false,
            error: None,
        };
        let mut status = Status {
            producer_id: Some("shop".to_owned()),
            lanes: vec![LaneOwner { lane: 0, relay: Some("relay".to_owned()) }],
            relays: vec![relay],
            consumers: vec![billing()],
            ..Status::default()
        };
        change(&mut status);
        let alerts = check_status(&status, &[]).into_iter().flat_map(|finding| finding.alerts);
        let mut raised: Vec<_> = alerts.map(|(alert, _)| alert.name.trim_start_matches("Outbox")).collect();
        raised.sort_unstable();
        assert_eq!(raised, expected);
    }

    #[track_caller]
    fn expect_of_consumer(expected: &[&str], change: impl FnOnce(&mut ConsumerHealth)) {
        let mut consumer = billing();
        change(&mut consumer);
        expect(expected, |status| status.consumers = vec![consumer]);
    }

    fn stop_relay(status: &mut Status) {
        status.relays.clear();
        status.lanes = vec![LaneOwner { lane: 0, relay: None }];
    }

    fn queue_event(status: &mut Status, age_seconds: u64) {
        status.backlog.pending = 1;
        status.backlog.oldest_ready = Some(Duration::from_secs(age_seconds));
    }

    fn slot(state: SlotState, lag_bytes: u64, retained_percent: u64) -> SlotInfo {
        let headroom_bytes = Some(100 - retained_percent);
        SlotInfo { name: "shop".to_owned(), state, lag_bytes, retained_bytes: retained_percent, headroom_bytes }
    }

    fn parked(reason: Option<Reason>, age_seconds: u64) -> ParkedCount {
        ParkedCount { consumer: "billing".to_owned(), reason, events: 1, oldest: Duration::from_secs(age_seconds) }
    }

    #[test]
    fn missing_relay_raises_an_alert_only_where_one_is_needed() {
        expect(&[], |_| ());
        expect(&["NoRelay"], stop_relay);
        expect(&["LanesUnclaimed"], |status| status.lanes.push(LaneOwner { lane: 1, relay: None }));
        let without_relay: [(Modification<Status>, &[&str]); 3] = [
            (|status| status.uses_feed = true, &[]),
            (|status| status.lacks_transport = true, &["NoRelay"]),
            (|status| status.debezium_slot = Some(slot(SlotState::Active, 0, 0)), &["NoRelay"]),
        ];
        for (configure, with_event) in without_relay {
            for (pending, expected) in [(0, &[][..]), (1, with_event)] {
                expect(expected, |status| {
                    stop_relay(status);
                    configure(status);
                    status.backlog.pending = pending;
                });
            }
        }
    }

    #[test]
    fn old_event_raises_an_alert_with_every_transport() {
        expect(&[], |status| queue_event(status, 300));
        expect(&["EventsNotPublished"], |status| queue_event(status, 301));
        for (uses_feed, expected) in
            [(true, &["EventsNotPublished"][..]), (false, &["EventsNotPublished", "NoRelay"][..])]
        {
            expect(expected, |status| {
                stop_relay(status);
                queue_event(status, 301);
                status.uses_feed = uses_feed;
            });
        }
    }

    #[test]
    fn holds_timers_and_sagas_raise_alerts() {
        expect(&["EventsRetried"], |status| status.backlog.parked = 1);
        expect(&["EventsQuarantined"], |status| (status.backlog.parked, status.backlog.quarantined) = (1, 1));
        expect(&["TimersOverdue"], |status| status.backlog.overdue_timers = 1);
        for (stuck, overdue, expected) in [(1, 0, "SagaStuck"), (0, 1, "SagaOverdue")] {
            expect(&[expected], |status| status.sagas.push(SagaProblems { name: "trip".to_owned(), stuck, overdue }));
        }
    }

    #[test]
    fn each_condition_of_a_slot_raises_its_own_alert() {
        for (found, expected) in [
            (slot(SlotState::Active, 1 << 30, 75), &[][..]),
            (slot(SlotState::Active, 0, 76), &["SlotRetentionFills"][..]),
            (slot(SlotState::Inactive, 1 << 31, 76), &["SlotInactive", "SlotLags", "SlotRetentionFills"][..]),
            (slot(SlotState::Lost, 0, 0), &["SlotLost"][..]),
            (slot(SlotState::Missing, 0, 0), &["SlotLost"][..]),
        ] {
            expect(expected, |status| status.debezium_slot = Some(found));
        }
    }

    #[test]
    fn parked_events_raise_an_alert_after_the_threshold_for_their_reason() {
        for (reason, threshold, expected) in [
            (Reason::Quarantined, 0_u64, "ConsumerQuarantined"),
            (Reason::SequenceConflict, 0, "ConsumerConflict"),
            (Reason::Failing, 120, "ConsumerFailing"),
            (Reason::Gap, 600, "ConsumerGap"),
            (Reason::Unavailable, 900, "ConsumerDependencyUnavailable"),
            (Reason::NewerVersion, 1_800, "ConsumerTooOld"),
        ] {
            if let Some(earlier) = threshold.checked_sub(1) {
                expect(&[], |status| status.parked.push(parked(Some(reason.clone()), earlier)));
            }
            expect(&[expected], |status| status.parked.push(parked(Some(reason), threshold)));
        }
        expect(&[], |status| status.parked.push(parked(None, 9_000)));
    }

    #[test]
    fn halt_replaces_the_alert_for_its_failing_event() {
        let age = Duration::from_mins(3);
        let progress =
            ConsumerProgress::Halted { event_id: Uuid::nil(), reason: Reason::Failing, age, is_erasure: false };
        expect(&["ProjectionHalted"], |status| {
            status.consumers = vec![ConsumerHealth { progress, ..billing() }];
            status.parked.push(parked(Some(Reason::Failing), 180));
        });
    }

    #[test]
    fn consumer_that_cannot_work_raises_an_alert() {
        expect_of_consumer(&[], |one| one.stopped_for = Some(Duration::from_secs(29)));
        expect_of_consumer(&["ConsumerStopped"], |one| one.stopped_for = Some(Duration::from_secs(30)));
        expect_of_consumer(&["ConsumerLostMessages"], |one| one.has_lost_messages = true);
        // The instances of a crash loop are always young.
        for (problem, age, is_paused) in
            [(Some("no broker"), 60, false), (Some("no broker"), 1, true), (None, 1, false)]
        {
            let expected: &[&str] =
                if is_paused { &["ConsumerNotReady", "ConsumerPaused"] } else { &["ConsumerNotReady"] };
            expect_of_consumer(expected, |one| {
                one.instances.push(instance(ConsumerState::NotReady, problem, age));
                one.paused_for = is_paused.then_some(Duration::ZERO);
            });
        }
        for progress in [
            ConsumerProgress::Waiting { reason: String::new() },
            ConsumerProgress::NeedsRebuild { reason: String::new() },
            ConsumerProgress::Filling { documents: 0, error: Some(String::new()) },
        ] {
            expect_of_consumer(&["ConsumerNeedsAttention"], |one| one.progress = progress);
        }
        expect_of_consumer(&[], |one| one.progress = ConsumerProgress::Filling { documents: 0, error: None });
    }

    #[test]
    fn delays_raise_alerts_unless_the_consumer_is_paused() {
        expect_of_consumer(&[], |one| one.lag = Some(1_000));
        expect_of_consumer(&[], |one| one.progress = ConsumerProgress::Live { lag: Some(Duration::from_mins(5)) });
        let delays: [(Modification<ConsumerHealth>, &str); 4] = [
            (|one| one.lag = Some(1_001), "ConsumerBehind"),
            (|one| one.state = ConsumerState::Stalled, "ConsumerBehind"),
            (|one| one.progress = ConsumerProgress::Live { lag: Some(Duration::from_secs(301)) }, "ProjectionLags"),
            (|one| one.failing_documents = 1, "IndexDocumentsFailing"),
        ];
        for (delay, expected) in delays {
            expect_of_consumer(&[expected], delay);
            expect_of_consumer(&["ConsumerPaused"], |one| {
                delay(one);
                one.paused_for = Some(Duration::ZERO);
            });
        }
    }

    #[test]
    fn verification_raises_alerts_for_its_result_and_its_age() {
        for (verdict, hours, expected) in [
            (Verdict::Complete, 24, &[][..]),
            (Verdict::Complete, 25, &["VerifyStale"][..]),
            (Verdict::Unknown, 0, &["VerifyUnknown"][..]),
            (Verdict::Lost, 25, &["VerifyLost", "VerifyStale"][..]),
        ] {
            expect_of_consumer(expected, |one| {
                one.verification = Some(Verification { verdict, as_of: DateTime::UNIX_EPOCH, lost: 0 });
                one.verification_age = Some(Duration::from_hours(hours));
            });
        }
    }
}
