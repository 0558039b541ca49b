//! Checks the outcome of a case against the writers' own records. Shares no queries with the library.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use outbox_test_support::{TestDb, consumer::catching_up, fixtures::order};
use sea_orm::EntityTrait as _;

use super::{
    journal::{Journal, read_database},
    stack::Stack,
};

/// The outcome of a case.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub kills: usize,
    /// Events of committed changes.
    pub committed: i64,
    /// Committed changes or events that are missing, summed over the stages in `lost_at`.
    pub lost: i64,
    /// Events or effects without a committed change.
    pub phantom: i64,
    /// Events that first reached the broker, or were applied, before their predecessor.
    pub inversions: i64,
    pub double_effects: i64,
    /// The [`backlog`] that remains after the faults have stopped.
    pub stuck: i64,
    /// Duplicate messages at the broker. At-least-once delivery allows them.
    pub copies: i64,
    /// Set if the scenario did not run as planned.
    pub scenario_error: Option<String>,
    /// The stages of the pipeline at which losses were found.
    pub lost_at: Vec<&'static str>,
}

impl Report {
    fn add_lost(&mut self, stage: &'static str, lost: i64) {
        self.lost += lost;
        self.lost_at.extend((lost > 0).then_some(stage));
    }

    /// Adds the violations of a stage that must have each event once and in order.
    fn require_once(&mut self, stage: &'static str, committed: &BTreeMap<String, i64>, seen: &[(String, i64)]) {
        let (found, inversions) = compare(committed, seen);
        self.add_lost(stage, found.lost);
        self.phantom += found.phantom;
        self.double_effects += found.double_effects;
        self.inversions += inversions;
    }

    pub fn passed(&self) -> bool {
        let violations = [self.lost, self.phantom, self.inversions, self.double_effects, self.stuck];
        self.committed > 0 && violations == [0; 5] && self.scenario_error.is_none()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kills,
            committed,
            lost,
            phantom,
            inversions,
            double_effects,
            stuck,
            copies,
            scenario_error,
            lost_at,
        } = self;
        write!(
            f,
            "kills={kills} committed={committed} lost={lost} phantom={phantom} inversions={inversions} \
             double_effects={double_effects} stuck={stuck} copies={copies}"
        )?;
        if !lost_at.is_empty() {
            write!(f, " lost_at={}", lost_at.join(","))?;
        }
        scenario_error.as_ref().map_or(Ok(()), |error| write!(f, " scenario_error={error}"))
    }
}

/// Returns the number of committed changes per order. Each change emits one event.
pub async fn committed(db: &TestDb) -> BTreeMap<String, i64> {
    pairs(db, "SELECT aggregate_id || ' ' || count(*) FROM changes GROUP BY aggregate_id").await.into_iter().collect()
}

/// Counts the changes whose commit succeeded but that are missing from the database.
async fn lost_commits(stack: &Stack) -> i64 {
    let stored: BTreeSet<String> = stack.producer.texts("SELECT id FROM changes").await.into_iter().collect();
    let commit_log = std::fs::read_to_string(&stack.commit_log).unwrap();
    i64::try_from(commit_log.lines().filter(|change| !stored.contains(*change)).count()).unwrap()
}

/// Counts the orders whose total does not match their changes. The first change sets it to 0 and each later one adds 1.
async fn mismatched_orders(stack: &Stack, committed: &BTreeMap<String, i64>) -> i64 {
    let orders = order::Entity::find().all(&stack.producer.conn).await.unwrap();
    let rows: BTreeMap<String, i64> =
        orders.into_iter().map(|order| (order.id.to_string(), 1 + order.total_cents)).collect();
    let ids: BTreeSet<&String> = rows.keys().chain(committed.keys()).collect();
    i64::try_from(ids.into_iter().filter(|id| rows.get(*id) != committed.get(*id)).count()).unwrap()
}

pub async fn effects(db: &TestDb) -> i64 {
    db.count("SELECT count(*) FROM effects").await
}

/// Counts pending, unread and parked events, holds and unfinished catch-ups.
pub async fn backlog(stack: &Stack) -> i64 {
    let pending = stack.producer.count("SELECT count(*) FROM outbox_pending").await;
    let held = stack.producer.count("SELECT count(*) FROM outbox_holds").await;
    let unread = "SELECT COALESCE((SELECT max(next_position) FROM outbox_feed) - min(next_position), 0)
        FROM outbox_subscriptions WHERE consumer_name = 'orders'";
    let unread = stack.producer.count(unread).await;
    let mut total = pending + held + unread;
    for inbox in stack.inboxes() {
        total += i64::try_from(catching_up(inbox).await.len()).unwrap() + inbox.rows("outbox_consumer_parked").await;
    }
    total
}

/// Compares the event log, the broker's journal and the consumer's effects with the committed changes.
///
/// The log is skipped if `cleaned` is set, because cleanup has deleted part of it. `replayed` gives the last replayed
/// sequence of each aggregate.
pub async fn check(stack: &Stack, cleaned: bool, replayed: &BTreeMap<String, i64>) -> Report {
    let committed = committed(&stack.producer).await;
    let mut report = Report { committed: committed.values().sum(), stuck: backlog(stack).await, ..Report::default() };
    let commits = lost_commits(stack).await;
    let rows = mismatched_orders(stack, &committed).await;
    report.add_lost("commits", commits);
    report.add_lost("rows", rows);
    if !cleaned {
        let log = pairs(
            &stack.producer,
            "SELECT aggregate_id || ' ' || aggregate_sequence FROM outbox_events ORDER BY aggregate_sequence",
        )
        .await;
        let (log_report, _) = compare(&committed, &log);
        report.add_lost("log", log_report.lost);
        report.phantom += log_report.phantom + log_report.double_effects;
    }
    for (inbox, stage) in stack.inboxes().into_iter().zip(["effects", "local_effects"]) {
        let effects = pairs(inbox, "SELECT aggregate_id || ' ' || sequence FROM effects ORDER BY nth").await;
        report.require_once(stage, &committed, &effects);
    }
    if stack.backends.has_fanout() && !cleaned {
        report.require_once("feed", &committed, &read_database(&stack.producer).await);
    }
    let journal = stack.journal().await;
    let (broker_report, inversions) = compare(&committed, &journal);
    report.add_lost("broker", broker_report.lost);
    report.copies = broker_report.double_effects;
    report.phantom += broker_report.phantom;
    report.inversions += inversions;
    let skipped = count_not_replayed(replayed, journal);
    report.scenario_error = (skipped > 0).then(|| format!("the replay skipped {skipped} events"));
    report
}

/// Counts the `events` that the broker received fewer than two times.
fn count_not_replayed(events: &BTreeMap<String, i64>, journal: Journal) -> usize {
    let mut sent: BTreeMap<(String, i64), usize> = BTreeMap::new();
    for event in journal {
        *sent.entry(event).or_default() += 1;
    }
    let expected =
        events.iter().flat_map(|(aggregate, last)| (1..=*last).map(|sequence| (aggregate.clone(), sequence)));
    expected.filter(|event| sent.get(event).copied().unwrap_or(0) < 2).count()
}

async fn pairs(db: &TestDb, sql: &str) -> Vec<(String, i64)> {
    let rows = db.texts(sql).await;
    let pair = |row: String| {
        let (aggregate, sequence) = row.split_once(' ').unwrap();
        (aggregate.to_owned(), sequence.parse().unwrap())
    };
    rows.into_iter().map(pair).collect()
}

/// Counts lost, phantom and duplicate events in `seen`. Also returns how many first appeared before their predecessor.
fn compare(committed: &BTreeMap<String, i64>, seen: &[(String, i64)]) -> (Report, i64) {
    let mut report = Report::default();
    let mut inversions = 0;
    let mut by_aggregate: BTreeMap<&str, BTreeSet<i64>> = BTreeMap::new();
    for (aggregate, sequence) in seen {
        let before = by_aggregate.entry(aggregate).or_default();
        if !before.insert(*sequence) {
            report.double_effects += 1;
        } else if *sequence > 1 && !before.contains(&(sequence - 1)) {
            inversions += 1;
        }
    }
    for (aggregate, sequences) in &by_aggregate {
        let last = committed.get(*aggregate).copied().unwrap_or(0);
        report.phantom += i64::try_from(sequences.iter().filter(|sequence| **sequence > last).count()).unwrap();
    }
    for (aggregate, last) in committed {
        let empty = BTreeSet::new();
        let sequences = by_aggregate.get(aggregate.as_str()).unwrap_or(&empty);
        let lost = (1..=*last).filter(|sequence| !sequences.contains(sequence)).count();
        report.lost += i64::try_from(lost).unwrap();
    }
    (report, inversions)
}

#[test]
fn compare_counts_each_kind_of_violation() {
    let committed = BTreeMap::from([("a".to_owned(), 3), ("b".to_owned(), 1)]);
    let seen = |pairs: &[(&str, i64)]| pairs.iter().map(|(id, n)| ((*id).to_owned(), *n)).collect::<Vec<_>>();
    let violations = |pairs: &[(&str, i64)]| {
        let (report, inversions) = compare(&committed, &seen(pairs));
        (report.lost, report.phantom, report.double_effects, inversions)
    };
    assert_eq!(violations(&[("a", 1), ("b", 1), ("a", 2), ("a", 3)]), (0, 0, 0, 0));
    assert_eq!(violations(&[("a", 1), ("a", 2), ("a", 3)]), (1, 0, 0, 0));
    assert_eq!(violations(&[("a", 1), ("a", 3), ("a", 2), ("b", 1)]), (0, 0, 0, 1));
    assert_eq!(violations(&[("a", 1), ("a", 1), ("a", 2), ("a", 3), ("b", 1)]), (0, 0, 1, 0));
    assert_eq!(violations(&[("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 2), ("c", 1)]), (0, 2, 0, 0));
}
