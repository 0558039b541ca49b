//! Runs `verify` and the doctor's checks, and inspects their reports.

use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_runtime::admin::{
    self,
    repair::Audit,
    unstable::Finding,
    verify::{Action, Report, Verdict, Verify},
};

use crate::{TestDb, wait::within};

pub async fn finding(db: &TestDb, text: &str) -> Option<Finding> {
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    findings.into_iter().find(|finding| finding.found.contains(text))
}

pub const AUDIT: Audit<'static> = Audit::new("ada", "verification");

/// Assumes that the broker is drained, because [`crate::consumer::Broker`] reports no progress.
pub fn verification(db: &TestDb) -> Verify {
    Verify::new(db.conn.clone(), "billing").wait(Duration::ZERO).assume_drained()
}

pub async fn verify(db: &TestDb) -> Report {
    verification(db).outbox(db.conn.clone()).run().await.unwrap()
}

/// Verifies from the recorded progress alone.
pub async fn observe(db: &TestDb, wait: Duration) -> Report {
    within(Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone()).wait(wait).run()).await.unwrap()
}

/// Returns the report from before the action, and the number of resolved events.
pub fn resolve(verify: &Verify, action: Action) -> BoxFuture<'_, (Report, u64)> {
    Box::pin(async move {
        let report = verify.run().await.unwrap();
        let resolved = verify.resolve(&report, action, AUDIT).await.unwrap();
        (report, resolved)
    })
}

#[track_caller]
pub fn assert_report(report: &Report, verdict: Verdict, events: &[&str]) {
    assert_eq!(counts(report), events, "{report:?}");
    assert_eq!(report.verdict(), verdict, "{report:?}");
}

pub fn counts(report: &Report) -> Vec<String> {
    report.events.iter().map(|(state, count)| format!("{count} {state}")).collect()
}
