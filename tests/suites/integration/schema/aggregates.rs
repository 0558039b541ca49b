//! Locking of aggregate names, which identify event sequences.

use outbox_runtime::prelude::*;

use super::{LockDir, assert_contains};

#[test]
fn aggregate_renamed_without_formerly_is_reported() {
    let locks = LockDir::new();
    // The check always fails, because this binary deliberately contains duplicate event types.
    let aggregate_problems = |add_missing: bool| {
        let error = locks.lock().add_missing(add_missing).check().unwrap_err();
        let is_relevant =
            |problem: &String| problem.starts_with("locked aggregate name") || problem.starts_with("aggregate name");
        error.problems.into_iter().filter(is_relevant).collect::<Vec<_>>()
    };
    assert!(aggregate_problems(false).len() > 5);
    assert_eq!(aggregate_problems(true).len(), 0);
    let names = locks.read("aggregates.txt");
    assert!(names.lines().any(|name| name == "order"), "{names}");
    assert_eq!(aggregate_problems(false).len(), 0);
    locks.replace("aggregates.txt", "order\n", "order\nparcel.of.old\n");
    let problems = aggregate_problems(true);
    let [text] = &problems[..] else { panic!("{problems:?}") };
    assert_contains(text, "`parcel.of.old` is no longer used");
    assert_contains(text, "formerly = \"parcel.of.old\"");
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bill.sent", version = 1)]
pub struct BillSent {}

mod before {
    use super::BillSent;

    #[outbox_runtime::aggregate(name = "bill", key = i64, events(BillSent))]
    pub struct Bill;
}

mod after {
    use super::BillSent;

    #[outbox_runtime::aggregate(name = "invoice", key = i64, formerly = "bill", events(BillSent))]
    pub struct Invoice;
}

#[stage(extended)]
#[test]
fn shared_aggregate_name_is_reported_unless_listed_twice() {
    let locks = LockDir::new();
    let bill_problems = || {
        let error = locks.lock().add_missing(true).check().unwrap_err();
        error.problems.into_iter().filter(|text| text.contains("share the sequence name `bill`")).collect::<Vec<_>>()
    };
    for _ in ["not locked", "locked once"] {
        let found = bill_problems();
        let [text] = &found[..] else { panic!("{found:?}") };
        assert!(text.contains("::after::Invoice`") && text.contains("::before::Bill`"), "{text}");
        assert!(text.contains("aggregates.txt once per aggregate"), "{text}");
    }
    locks.replace("aggregates.txt", "bill\n", "bill\nbill\n");
    assert!(bill_problems().is_empty());
    // Adding a missing name rewrites the file, which must preserve the duplicate line.
    locks.replace("aggregates.txt", "order\n", "");
    assert!(bill_problems().is_empty());
    let names = locks.read("aggregates.txt");
    assert!(names.contains("order\n") && names.contains("bill\nbill\n"), "{names}");
}
