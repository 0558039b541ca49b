//! What became of a case, by queries of its own: the writers' own notes tell what there should be, and everything else is compared with
//! them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use sea_orm::EntityTrait as _;

use super::{journal::Journal, stack::Stack};
use crate::{fixtures::order, support::TestDb};

/// Counted faults.
#[derive(Clone, Debug, Default)]
pub struct Found {
    pub kills: usize,
    /// Events of committed changes.
    pub committed: i64,
    /// Without an effect.
    pub lost: i64,
    /// Events or effects of no committed change.
    pub phantom: i64,
    /// Of one aggregate, later before earlier: at the broker for the first time, or in effect.
    pub inversions: i64,
    pub double_effects: i64,
    /// Left in a queue, behind a hold or parked, though nothing stands in the way any more.
    pub stuck: i64,
    /// Events that the broker has taken more than once.
    pub copies: i64,
    /// What the case was there for did not take place.
    pub missed: Option<String>,
    /// Where something is lost.
    pub lost_at: Vec<&'static str>,
}

impl Found {
    fn loses(&mut self, place: &'static str, lost: i64) {
        self.lost += lost;
        self.lost_at.extend((lost > 0).then_some(place));
    }

    pub fn is_right(&self) -> bool {
        let faults = [self.lost, self.phantom, self.inversions, self.double_effects, self.stuck];
        self.committed > 0 && faults == [0; 5] && self.missed.is_none()
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kills, committed, lost, phantom, inversions, double_effects, stuck, copies, missed, lost_at } = self;
        write!(
            f,
            "kills={kills} committed={committed} lost={lost} phantom={phantom} inversions={inversions} \
             double_effects={double_effects} stuck={stuck} copies={copies}"
        )?;
        if !lost_at.is_empty() {
            write!(f, " lost_at={}", lost_at.join(","))?;
        }
        missed.as_ref().map_or(Ok(()), |missed| write!(f, " missed={missed}"))
    }
}

/// How many changes of each order are committed, with an event each.
pub async fn committed(db: &TestDb) -> BTreeMap<String, i64> {
    pairs(db, "SELECT aggregate_id || ' ' || count(*) FROM changes GROUP BY aggregate_id").await.into_iter().collect()
}

/// Changes that a writer was told to be committed, and that are not there.
async fn broken_words(stack: &Stack) -> i64 {
    let there: BTreeSet<String> = stack.producer.texts("SELECT id FROM changes").await.into_iter().collect();
    let answered = std::fs::read_to_string(&stack.answered).unwrap();
    i64::try_from(answered.lines().filter(|change| !there.contains(*change)).count()).unwrap()
}

/// Rows that are not as old as their changes; an order was placed, and then raised by 1 each time.
async fn wrong_rows(stack: &Stack, committed: &BTreeMap<String, i64>) -> i64 {
    let orders = order::Entity::find().all(&stack.producer.conn).await.unwrap();
    let rows: BTreeMap<String, i64> =
        orders.into_iter().map(|order| (order.id.to_string(), 1 + order.total_cents)).collect();
    let ids: BTreeSet<&String> = rows.keys().chain(committed.keys()).collect();
    i64::try_from(ids.into_iter().filter(|id| rows.get(*id) != committed.get(*id)).count()).unwrap()
}

pub async fn effects(db: &TestDb) -> i64 {
    db.count("SELECT count(*) FROM effects").await
}

/// What waits in the tables, for whatever reason.
pub async fn waiting(stack: &Stack) -> i64 {
    let pending = stack.producer.count("SELECT count(*) FROM outbox_pending").await;
    let held = stack.producer.count("SELECT count(*) FROM outbox_holds").await;
    pending + held + stack.consumer.count("SELECT count(*) FROM consumer_parked").await
}

/// `cleaned`: the log does not have all of it any more. `replayed`: events that were sent once more, by their aggregates.
pub async fn check(stack: &Stack, cleaned: bool, replayed: &BTreeMap<String, i64>) -> Found {
    let committed = committed(&stack.producer).await;
    let mut found = Found { committed: committed.values().sum(), stuck: waiting(stack).await, ..Found::default() };
    let (answers, rows) = (broken_words(stack).await, wrong_rows(stack, &committed).await);
    found.loses("answers", answers);
    found.loses("rows", rows);
    if !cleaned {
        let log = pairs(
            &stack.producer,
            "SELECT aggregate_id || ' ' || aggregate_sequence FROM outbox_events ORDER BY aggregate_sequence",
        )
        .await;
        let (of_log, _) = compare(&committed, &log);
        found.loses("log", of_log.lost);
        found.phantom += of_log.phantom + of_log.double_effects;
    }
    let effects = pairs(&stack.consumer, "SELECT aggregate_id || ' ' || sequence FROM effects ORDER BY nth").await;
    let (of_effects, inversions) = compare(&committed, &effects);
    found.loses("effects", of_effects.lost);
    found.phantom += of_effects.phantom;
    found.double_effects += of_effects.double_effects;
    found.inversions += inversions;
    if let Some(journal) = stack.journal().await {
        let (of_broker, inversions) = compare(&committed, &journal);
        found.loses("broker", of_broker.lost);
        found.copies = of_broker.double_effects;
        found.phantom += of_broker.phantom;
        found.inversions += inversions;
        let left_out = sent_once(replayed, journal);
        found.missed = (left_out > 0).then(|| format!("the replay has left out {left_out} events"));
    }
    found
}

/// How many of these the broker was sent once only, or never.
fn sent_once(events: &BTreeMap<String, i64>, journal: Journal) -> usize {
    let mut sent: BTreeMap<(String, i64), usize> = BTreeMap::new();
    for event in journal {
        *sent.entry(event).or_default() += 1;
    }
    let each = events.iter().flat_map(|(aggregate, last)| (1..=*last).map(|sequence| (aggregate.clone(), sequence)));
    each.filter(|event| sent.get(event).copied().unwrap_or(0) < 2).count()
}

async fn pairs(db: &TestDb, sql: &str) -> Vec<(String, i64)> {
    let rows = db.texts(sql).await;
    let pair = |row: String| {
        let (aggregate, sequence) = row.split_once(' ').unwrap();
        (aggregate.to_owned(), sequence.parse().unwrap())
    };
    rows.into_iter().map(pair).collect()
}

/// And how often an event was seen for the first time before the one before it.
fn compare(committed: &BTreeMap<String, i64>, seen: &[(String, i64)]) -> (Found, i64) {
    let (mut found, mut inversions) = (Found::default(), 0);
    let mut of: BTreeMap<&str, BTreeSet<i64>> = BTreeMap::new();
    for (aggregate, sequence) in seen {
        let before = of.entry(aggregate).or_default();
        if !before.insert(*sequence) {
            found.double_effects += 1;
        } else if *sequence > 1 && !before.contains(&(sequence - 1)) {
            inversions += 1;
        }
    }
    for (aggregate, sequences) in &of {
        let last = committed.get(*aggregate).copied().unwrap_or(0);
        found.phantom += i64::try_from(sequences.iter().filter(|sequence| **sequence > last).count()).unwrap();
    }
    for (aggregate, last) in committed {
        let none = BTreeSet::new();
        let sequences = of.get(aggregate.as_str()).unwrap_or(&none);
        let lost = (1..=*last).filter(|sequence| !sequences.contains(sequence)).count();
        found.lost += i64::try_from(lost).unwrap();
    }
    (found, inversions)
}

#[test]
fn every_fault_is_counted() {
    let committed = BTreeMap::from([("a".to_owned(), 3), ("b".to_owned(), 1)]);
    let seen = |pairs: &[(&str, i64)]| pairs.iter().map(|(id, n)| ((*id).to_owned(), *n)).collect::<Vec<_>>();
    let faults = |pairs: &[(&str, i64)]| {
        let (found, inversions) = compare(&committed, &seen(pairs));
        (found.lost, found.phantom, found.double_effects, inversions)
    };
    assert_eq!(faults(&[("a", 1), ("b", 1), ("a", 2), ("a", 3)]), (0, 0, 0, 0));
    assert_eq!(faults(&[("a", 1), ("a", 2), ("a", 3)]), (1, 0, 0, 0));
    assert_eq!(faults(&[("a", 1), ("a", 3), ("a", 2), ("b", 1)]), (0, 0, 0, 1));
    assert_eq!(faults(&[("a", 1), ("a", 1), ("a", 2), ("a", 3), ("b", 1)]), (0, 0, 1, 0));
    assert_eq!(faults(&[("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 2), ("c", 1)]), (0, 2, 0, 0));
}
