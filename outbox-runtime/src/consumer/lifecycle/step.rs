//! Decides an instance's next step. Performs no I/O and reads no clock.
//!
//! The caller performs each [`Action`], updates the record and the [`Facts`], and calls [`next_step`] again until it
//! gets a role. Every call checks all rules from the top, because any action can reveal that another instance has
//! changed the record. Only a reset lets a turn repeat actions, and a turn has at most one, so the calls always end.
//!
//! A new rule belongs in `next_step`. A new action also needs an equivalent in `simulation/lifecycle.rs`.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    time::Duration,
};

use super::beginning;
use crate::{
    consumer::{base::config::Config, projection::progress::unsearched_types},
    store::inbox::{
        instances::ConsumerState,
        record::{Record, Stage},
        registry::ConsumerLease,
        states::{Order, WaitReason},
        versions::LowerVersions,
    },
};

pub(crate) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

const IDLE: LifecycleStep = LifecycleStep::Wait(Duration::MAX);

/// An action, or the instance's role for the rest of the turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LifecycleStep {
    Do(Action),
    /// Waits for the next read of the record, but at most this long.
    Wait(Duration),
    /// Retries the event at which the projection has halted.
    Retry,
    /// Applies past events from the logs.
    CatchUp,
    /// Applies new events from the source.
    Live,
}

/// An operation that prepares a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Adds the settings of this release to the record. Sets [`Facts::is_registered`].
    Register,
    /// Forgets the registration and the claims, which a reset replaces. Needs no I/O.
    Unregister,
    /// Sets [`Facts::lower_versions`] and [`Facts::is_steady`].
    FindVersions,
    /// Reports the obstacles to a later reset, without changing the record or the tables.
    CheckReset,
    /// Resets the projection or records a refusal, and then reads the record again.
    Reset,
    /// Stores or clears a table conflict. Sets [`Facts::owns_tables`].
    ClaimTables,
    ClaimLease,
    ReleaseLease,
    /// Connects the source. Sets [`Facts::subscription`].
    Connect,
    Disconnect,
    /// Publishes the instance's state.
    Report(ConsumerState),
    /// Sets [`Facts::has_feed_reader`].
    FindFeedReader,
    /// Records the switch to a broker, or else a reason to wait.
    LeaveFeed,
    /// Records that this instance reads the feed, which undoes a switch. Sets [`Facts::joined_feed`].
    JoinFeed,
    /// Sets [`Facts::retry_in`].
    FindHalt,
    /// Does the work on the log that must continue during a halt.
    MaintainLog,
    /// Searches the logs for earlier events of the types that a projection has gained.
    FindUnhandled,
    /// Records the order and tables of this release, or begins the fill that its revision or event types need.
    Activate,
    /// Sets [`Facts::has_older_events`].
    FindOlderEvents,
    /// Applies a [`Beginning`](beginning::Beginning).
    Begin,
    /// Checks and measures the logs, which replaces the reason to wait. Sets [`Facts::can_catch_up`].
    PlanCatchUp,
    ClearUnknownWait,
    /// Lets cleanup continue after a catch-up.
    UnprotectLog,
    /// Makes the parked events due that this release may be able to apply.
    RescheduleParked,
}

/// The knowledge of an instance, apart from its configuration and the record.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(crate) struct Facts {
    // These last beyond a turn.
    pub(crate) reads_feed: bool,
    pub(crate) is_registered: bool,
    pub(crate) owns_tables: bool,
    /// The producer ID of the feed, once this instance has joined it.
    pub(crate) joined_feed: Option<String>,
    /// The result of the first search. A second one would find the events that the subscription has published.
    pub(crate) has_older_events: Option<bool>,

    // These describe the start of the turn.
    pub(crate) was_connected: bool,
    pub(crate) was_standby: bool,
    pub(crate) was_halted: bool,
    pub(crate) was_undecided: bool,
    /// Whether a reset for this version was refused too recently for another attempt.
    pub(crate) was_refused: bool,
    /// Whether a higher version that stands by should look for obstacles to its reset.
    pub(crate) is_check_due: bool,

    // These are read with the record.
    pub(crate) lease: ConsumerLease,
    pub(crate) is_paused: bool,

    // These are the actions of this turn, and their results.
    pub(crate) done: Vec<Action>,
    pub(crate) subscription: Option<i64>,
    pub(crate) has_feed_reader: bool,
    /// If the projection has halted, the time until this instance may attempt the event.
    pub(crate) retry_in: Option<Duration>,
    pub(crate) can_catch_up: bool,
    pub(crate) lower_versions: LowerVersions,
    /// Whether this instance's heartbeats have had no gap while the other versions were silent.
    pub(crate) is_steady: bool,
}

impl Facts {
    pub(crate) fn begin_turn(&mut self, record: &Record) {
        self.done.clear();
        self.retry_in = None;
        self.was_undecided = record.is_undecided();
    }

    /// Notes that `action` has been performed.
    pub(crate) fn complete(&mut self, action: Action) {
        match action {
            Action::Unregister => (self.is_registered, self.owns_tables, self.joined_feed) = (false, false, None),
            Action::Reset => {
                // The turn begins again, as that of a standby.
                self.done.clear();
                (self.retry_in, self.was_standby) = (None, true);
            }
            _ => {}
        }
        self.done.push(action);
    }

    /// Makes `action` the next step, unless this turn has performed it.
    fn require(&self, action: Action) -> ControlFlow<LifecycleStep> {
        if self.done.contains(&action) { Continue(()) } else { Break(LifecycleStep::Do(action)) }
    }

    fn require_if(&self, is_needed: bool, action: Action) -> ControlFlow<LifecycleStep> {
        if is_needed { self.require(action) } else { Continue(()) }
    }

    /// Claims the lease if it is free. Continues with whether this instance has it.
    fn claim_lease(&self) -> ControlFlow<LifecycleStep, bool> {
        self.require_if(self.lease == ConsumerLease::Free, Action::ClaimLease)?;
        Continue(self.lease == ConsumerLease::Own)
    }

    fn release_lease(&self) -> ControlFlow<LifecycleStep> {
        self.require_if(self.lease == ConsumerLease::Own, Action::ReleaseLease)
    }

    fn wait_for_lease(&self) -> LifecycleStep {
        if let ConsumerLease::Taken(left) = self.lease { LifecycleStep::Wait(left) } else { IDLE }
    }

    /// Reports `state`, and then takes `role`.
    fn finish(&self, state: ConsumerState, role: LifecycleStep) -> Decision {
        self.require(Action::Report(state))?;
        Continue(role)
    }
}

/// Breaks with the first missing action, or else continues with the role.
type Decision = ControlFlow<LifecycleStep, LifecycleStep>;

pub(crate) fn next_step(config: &Config, record: &Record, facts: &Facts) -> LifecycleStep {
    let (Break(step) | Continue(step)) = decide(config, record, facts);
    step
}

fn decide(config: &Config, record: &Record, facts: &Facts) -> Decision {
    if !record.is_supported() {
        facts.release_lease()?;
        facts.require(Action::Disconnect)?;
        return facts.finish(ConsumerState::Standby, IDLE);
    }
    if !config.has_version_of(record) || record.projection.pending_request(config.version()).is_some() {
        return await_reset(config, record, facts);
    }
    facts.require_if(!facts.is_registered, Action::Register)?;
    if !facts.owns_tables {
        facts.require(Action::ClaimTables)?;
        // The subscription keeps the events that arrive during the conflict.
        facts.require_if(!facts.was_connected, Action::Connect)?;
        facts.require(Action::Disconnect)?;
        return facts.finish(ConsumerState::Waiting, IDLE);
    }
    if record.is_on_feed() && !facts.reads_feed {
        return leave_feed(facts);
    }
    // An instance releases the lease when the projection halts, so a standby can save a query until then.
    let is_running = matches!(facts.lease, ConsumerLease::Taken(_)) && !facts.was_halted;
    facts.require_if(config.keeps_feed_order() && !is_running, Action::FindHalt)?;
    if let Some(delay) = facts.retry_in {
        return retry_halt(facts, delay);
    }
    if config.is_exclusive() && !facts.claim_lease()? {
        return stand_by(config, record, facts);
    }
    let was_active =
        facts.lease == ConsumerLease::Own && !facts.was_standby && !facts.done.contains(&Action::ClaimLease);
    // An index checks in every turn, because an error can have ended the turn of its claim. That needs no query.
    facts.require_if(config.is_index() || (config.is_projection() && !was_active), Action::Activate)?;
    if config.is_index() && config.revision() != record.index.revision() {
        // Another revision has held the lease during this turn.
        return Continue(IDLE);
    }

    // Subscribing publishes the pending events, so the search for older ones must come first.
    facts.require_if(facts.was_undecided && facts.has_older_events.is_none(), Action::FindOlderEvents)?;
    facts.require(Action::Connect)?;
    if facts.subscription.is_some() && (facts.joined_feed.is_none() || record.input().former_subscription().is_some()) {
        facts.require(Action::JoinFeed)?;
        // An instance on a broker has left the feed again during this turn.
        return Continue(IDLE);
    }
    // A replica may have mistaken the events that this subscription has just published for older ones, and stored that
    // the consumer needs a start. The search of this instance was earlier, so it still decides.
    let can_begin = record.start().is_some() || facts.was_undecided;
    facts.require_if(can_begin && beginning::is_new(record, facts.subscription), Action::Begin)?;
    match record.stage() {
        Stage::New => facts.finish(ConsumerState::Waiting, IDLE),
        Stage::Reading => catch_up(facts),
        Stage::Live => run_live(config, record, facts),
    }
}

/// Stands by while another version owns the tables or a rebuild is requested, and resets them if it may.
fn await_reset(config: &Config, record: &Record, facts: &Facts) -> Decision {
    facts.require(Action::Unregister)?;
    facts.release_lease()?;
    // Without a source, only a standby is ready.
    facts.require(Action::Report(ConsumerState::Standby))?;
    facts.require(Action::Disconnect)?;
    if record.projection.pending_request(config.version()).is_some() {
        facts.require(Action::Reset)?;
    } else if may_take_tables(config, record) && !facts.was_refused {
        facts.require_if(!facts.is_paused, Action::FindVersions)?;
        if !facts.is_paused && may_replace(facts.lower_versions, facts.is_steady) {
            facts.require(Action::Reset)?;
        } else if config.version() > record.projection.version() {
            facts.require_if(facts.is_check_due, Action::CheckReset)?;
        }
    }
    Continue(IDLE)
}

/// Returns whether this version should get the tables without a request, once it [may replace](may_replace) the others.
///
/// A lower version must be able to rebuild in one transaction. The stored one must batch too, or its return could be
/// refused. Both must have the same tables: one that only the stored version declares would become stale without a
/// report, and one that it has given up may have the application's own rows.
pub(crate) fn may_take_tables(config: &Config, record: &Record) -> bool {
    let stored = &record.projection;
    if config.version() >= stored.version() {
        return config.version() > stored.version();
    }
    record.stage() != Stage::New
        && config.atomic_obstacle().is_none()
        && stored.unbatched_reason().is_none()
        && stored.has_only_tables(&config.tables().iter().map(ToString::to_string).collect())
}

/// Returns whether the versions for which an instance waits are gone.
pub(crate) fn may_replace(lower_versions: LowerVersions, is_steady: bool) -> bool {
    match lower_versions {
        LowerVersions::Present => false,
        LowerVersions::Silent => is_steady,
        LowerVersions::Stopped => true,
    }
}

fn leave_feed(facts: &Facts) -> Decision {
    facts.release_lease()?;
    // The broker's queue must exist before the log is measured, or an event could be in neither.
    facts.require(Action::Connect)?;
    facts.require(Action::FindFeedReader)?;
    if facts.has_feed_reader {
        return facts.finish(ConsumerState::Standby, IDLE);
    }
    facts.require(Action::LeaveFeed)?;
    facts.finish(ConsumerState::Waiting, IDLE)
}

/// Holds the lease of a halted projection only for one attempt of its event.
fn retry_halt(facts: &Facts, delay: Duration) -> Decision {
    facts.require(Action::Disconnect)?;
    facts.require(Action::Report(ConsumerState::Standby))?;
    facts.require(Action::MaintainLog)?;
    let delay = if facts.is_paused { Duration::MAX } else { delay };
    let has_attempted = facts.lease == ConsumerLease::Own && !facts.done.contains(&Action::ClaimLease);
    if !delay.is_zero() || has_attempted {
        facts.release_lease()?;
        // Without a backoff, other instances would never find the lease free.
        return Continue(LifecycleStep::Wait(delay.max(MIN_POLL_INTERVAL)));
    }
    Continue(if facts.claim_lease()? { LifecycleStep::Retry } else { IDLE })
}

fn stand_by(config: &Config, record: &Record, facts: &Facts) -> Decision {
    // A service takes standing by as proof of a subscription, and begins its cleanup.
    facts.require_if(!facts.reads_feed || record.input().is_subscribed(), Action::Report(ConsumerState::Standby))?;
    facts.require(Action::Disconnect)?;
    // The active instance may be an older release that cannot search for these types.
    let must_search = record.stage() == Stage::Live
        && record.kind().order() == Some(Order::Aggregate)
        && !unsearched_types(config, record).is_empty();
    facts.require_if(must_search, Action::FindUnhandled)?;
    Continue(facts.wait_for_lease())
}

fn catch_up(facts: &Facts) -> Decision {
    if !facts.claim_lease()? {
        return facts.finish(ConsumerState::Standby, facts.wait_for_lease());
    }
    facts.require(Action::PlanCatchUp)?;
    if !facts.can_catch_up {
        return facts.finish(ConsumerState::Waiting, IDLE);
    }
    take_work(facts, ConsumerState::CatchingUp, if facts.is_paused { IDLE } else { LifecycleStep::CatchUp })
}

fn run_live(config: &Config, record: &Record, facts: &Facts) -> Decision {
    facts.require_if(matches!(record.waiting(), Some(WaitReason::Unknown(_))), Action::ClearUnknownWait)?;
    if !config.is_exclusive() {
        facts.release_lease()?;
    }
    facts.require_if(facts.subscription.is_some(), Action::UnprotectLog)?;
    take_work(facts, ConsumerState::Running, LifecycleStep::Live)
}

fn take_work(facts: &Facts, state: ConsumerState, role: LifecycleStep) -> Decision {
    // An older release may have parked events while this one stood by.
    facts.require_if(facts.was_standby, Action::RescheduleParked)?;
    facts.finish(state, role)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::{beginning::Beginning, *};
    use crate::{
        consumer::base::config::KindConfig,
        store::inbox::{
            record::{BEGINNING, RebuildRequest},
            states::{Input, Kind},
        },
    };

    const SECOND: Duration = Duration::from_secs(1);

    struct Case {
        config: Config,
        record: Record,
        facts: Facts,
    }

    impl Case {
        /// Returns an instance of a live reader that has joined the feed.
        fn new(is_projection: bool) -> Self {
            let config = if is_projection { Config::for_projection(Order::Feed) } else { Config::default() };
            let input = Input::Feed { producer_id: "shop".into(), subscription: 1 };
            let mut record = Record::default();
            record.set_kind(config.kind());
            record.set_field("input", input);
            record.set_field("start", BEGINNING);
            record.set_field("stage", Stage::Live);
            let facts = Facts {
                reads_feed: true,
                is_registered: true,
                owns_tables: true,
                joined_feed: Some("shop".into()),
                subscription: Some(1),
                ..Facts::default()
            };
            Self { config, record, facts }
        }

        /// Compares the steps of a turn. A claim succeeds, and `effect` supplies the other results.
        #[track_caller]
        fn check_with(&mut self, expected: &str, effect: impl Fn(Action, &mut Self)) {
            self.facts.begin_turn(&self.record);
            let mut steps = Vec::new();
            let role = loop {
                let step = next_step(&self.config, &self.record, &self.facts);
                let LifecycleStep::Do(action) = step else { break step };
                if action == Action::ClaimLease {
                    self.facts.lease = ConsumerLease::Own;
                }
                effect(action, self);
                self.facts.complete(action);
                steps.push(format!("{action:?}"));
            };
            steps.extend((role != IDLE).then(|| format!("{role:?}")));
            assert_eq!(steps.join(" "), expected);
        }

        #[track_caller]
        fn check(&mut self, expected: &str) {
            self.check_with(expected, |_, _| {});
        }
    }

    #[test]
    fn standby_takes_over_once_the_lease_is_free() {
        let mut case = Case::new(true);
        case.facts.lease = ConsumerLease::Taken(SECOND);
        case.check("Report(Standby) Disconnect Wait(1s)");
        (case.facts.lease, case.facts.was_standby) = (ConsumerLease::Free, true);
        case.check("FindHalt ClaimLease Activate Connect UnprotectLog RescheduleParked Report(Running) Live");
    }

    #[test]
    fn standby_is_not_reported_before_the_subscription_exists() {
        let mut case = Case::new(true);
        case.facts.lease = ConsumerLease::Taken(SECOND);
        case.record.set_field("input", Input::Unsubscribed);
        case.check("Disconnect Wait(1s)");
    }

    #[test]
    fn lease_that_is_lost_during_the_turn_gives_no_work() {
        Case::new(true).check_with(
            "FindHalt ClaimLease Activate Report(Standby) Disconnect Wait(1s)",
            |action, case| {
                if action == Action::Activate {
                    case.facts.lease = ConsumerLease::Taken(SECOND);
                }
            },
        );
    }

    #[test]
    fn holder_of_an_index_works_only_once_the_record_has_its_revision() {
        let mut case = Case::new(false);
        case.config.kind = KindConfig::Index { revision: 2 };
        case.record.set_field("kind", Kind::Index);
        case.check("ClaimLease Activate");
        case.check_with("Activate Connect UnprotectLog Report(Running) Live", |action, case| {
            if action == Action::Activate {
                case.record.fill_for_changed_release(2, &case.config.event_types);
            }
        });
        assert!(case.record.index.fill().is_some());
    }

    #[test]
    fn table_conflict_subscribes_once() {
        let mut case = Case::new(true);
        case.facts.owns_tables = false;
        case.check("ClaimTables Connect Disconnect Report(Waiting)");
        case.facts.was_connected = true;
        case.check("ClaimTables Disconnect Report(Waiting)");
    }

    #[test]
    fn halted_projection_holds_the_lease_for_one_attempt() {
        for (lease, delay, is_paused, expected) in [
            (ConsumerLease::Free, Duration::ZERO, false, " ClaimLease Retry"),
            (ConsumerLease::Own, Duration::ZERO, false, " ReleaseLease Wait(20ms)"),
            (ConsumerLease::Free, SECOND, false, " Wait(1s)"),
            (ConsumerLease::Free, Duration::ZERO, true, ""),
            (ConsumerLease::Taken(SECOND), Duration::ZERO, false, ""),
        ] {
            let mut case = Case::new(true);
            case.facts = Facts { lease, is_paused, was_halted: true, ..case.facts };
            let expected = format!("FindHalt Disconnect Report(Standby) MaintainLog{expected}");
            case.check_with(&expected, |_, case| case.facts.retry_in = Some(delay));
        }
    }

    #[test]
    fn consumer_holds_the_lease_only_for_its_catch_up() {
        let mut case = Case::new(false);
        case.record.set_field("stage", Stage::Reading);
        case.check("Connect ClaimLease PlanCatchUp Report(Waiting)");
        case.facts.can_catch_up = true;
        case.check("Connect PlanCatchUp Report(CatchingUp) CatchUp");
        case.facts.is_paused = true;
        case.check("Connect PlanCatchUp Report(CatchingUp)");
        case.record.set_field("stage", Stage::Live);
        case.check("Connect ReleaseLease UnprotectLog Report(Running) Live");
    }

    #[test]
    fn switch_connects_first_and_waits_for_the_readers_of_the_feed() {
        let mut case = Case::new(false);
        case.facts = Facts { reads_feed: false, subscription: None, has_feed_reader: true, ..case.facts };
        case.check("Connect FindFeedReader Report(Standby)");
        case.facts.has_feed_reader = false;
        case.check("Connect FindFeedReader LeaveFeed Report(Waiting)");
    }

    #[test]
    fn unknown_kind_or_input_stands_by_and_postpones_the_registration() {
        let mut case = Case::new(false);
        let known = case.record.clone();
        (case.facts.lease, case.facts.is_registered) = (ConsumerLease::Own, false);
        case.record.set_field("kind", Kind::Unknown("novel".into()));
        case.check("ReleaseLease Disconnect Report(Standby)");
        case.facts.lease = ConsumerLease::Free;
        case.record.clone_from(&known);
        case.record.set_field("input", Input::Unknown("novel".into()));
        case.check("Disconnect Report(Standby)");
        case.record = known;
        case.check("Register Connect UnprotectLog Report(Running) Live");
    }

    #[test]
    fn unknown_reason_to_wait_is_recomputed() {
        let mut case = Case::new(false);
        case.record.set_field("waiting", Some(WaitReason::Unknown("novel".into())));
        case.check("Connect ClearUnknownWait UnprotectLog Report(Running) Live");
        case.record.set_field("stage", Stage::New);
        case.record.set_field("start", Value::Null);
        case.check("FindOlderEvents Connect Begin Report(Waiting)");
        Beginning { has_older_events: true, ..Beginning::default() }.apply(&case.config, &mut case.record);
        assert_eq!(case.record.waiting(), Some(&WaitReason::NeedsStart));
        case.check("Connect Report(Waiting)");
    }

    const STAND_BY: &str = "Unregister Report(Standby) Disconnect";

    #[test]
    fn higher_version_resets_only_once_the_lower_ones_are_gone() {
        for (lower_versions, is_steady, resets) in [
            (LowerVersions::Present, true, false),
            (LowerVersions::Silent, false, false),
            (LowerVersions::Silent, true, true),
            (LowerVersions::Stopped, false, true),
        ] {
            let mut case = Case::new(true);
            case.config.edit_projection(|options| options.version = 2);
            case.facts = Facts { lower_versions, is_steady, ..case.facts };
            let search = format!("{STAND_BY} FindVersions");
            case.check(&if resets { format!("{search} Reset {search}") } else { search });
        }
    }

    #[test]
    fn only_a_higher_version_that_must_wait_checks_its_reset() {
        for (stored, lower_versions, is_paused, rest) in [
            (1, LowerVersions::Present, false, " FindVersions CheckReset".to_owned()),
            (1, LowerVersions::Stopped, true, " CheckReset".to_owned()),
            (1, LowerVersions::Stopped, false, format!(" FindVersions Reset {STAND_BY} FindVersions")),
            (3, LowerVersions::Present, false, " FindVersions".to_owned()),
        ] {
            let mut case = Case::new(true);
            case.config.edit_projection(|options| options.version = 2);
            case.record.set_field("version", stored);
            case.facts = Facts { lower_versions, is_paused, is_check_due: true, ..case.facts };
            case.check(&format!("{STAND_BY}{rest}"));
        }
    }

    /// Returns an instance of version 1 after a rollback.
    fn rolled_back() -> Case {
        let mut case = Case::new(true);
        case.record.set_field("version", 2);
        case.facts = Facts { lower_versions: LowerVersions::Silent, is_steady: true, ..case.facts };
        case
    }

    #[test]
    fn lower_version_resets_only_the_same_tables_in_one_transaction() {
        rolled_back().check(&format!("{STAND_BY} FindVersions Reset {STAND_BY} FindVersions"));
        let obstacles: [fn(&mut Case); 4] = [
            |case| case.config.has_middleware = true,
            |case| case.record.projection.set_unbatched_reason(Some("it has middleware".into())),
            |case| case.record.set_field("tables", serde_json::json!({ "added": false })),
            |case| case.record.set_field("stage", Stage::New),
        ];
        for add_obstacle in obstacles {
            let mut case = rolled_back();
            add_obstacle(&mut case);
            case.check(STAND_BY);
        }
    }

    #[test]
    fn paused_or_refused_version_only_stands_by() {
        for (stored, is_paused, was_refused) in [(3, true, false), (3, false, true), (1, true, false), (1, false, true)]
        {
            let mut case = Case::new(true);
            case.config.edit_projection(|options| options.version = 2);
            case.record.set_field("version", stored);
            case.facts = Facts { lower_versions: LowerVersions::Stopped, is_paused, was_refused, ..case.facts };
            case.check(STAND_BY);
            assert!(!case.facts.is_registered && !case.facts.owns_tables);
        }
    }

    #[test]
    fn turn_continues_after_a_served_or_refused_request() {
        for (stored, stage, rest) in [
            (2, Stage::Reading, "PlanCatchUp RescheduleParked Report(CatchingUp) CatchUp"),
            (1, Stage::Live, "UnprotectLog RescheduleParked Report(Running) Live"),
        ] {
            let mut case = Case::new(true);
            case.record.set_field("version", stored);
            case.record.projection.request_rebuild(RebuildRequest::new(1, BEGINNING));
            (case.facts.was_refused, case.facts.can_catch_up) = (true, true);
            let start = "Register ClaimTables FindHalt ClaimLease Activate Connect JoinFeed";
            case.check_with(&format!("{STAND_BY} Reset {start} {rest}"), |action, case| match action {
                Action::Reset => {
                    case.record.set_field("version", Value::Null);
                    case.record.set_field("rebuild", Value::Null);
                    case.record.set_field("stage", stage);
                }
                Action::ClaimTables => case.facts.owns_tables = true,
                Action::JoinFeed => case.facts.joined_feed = Some("shop".into()),
                _ => {}
            });
        }
    }
}
