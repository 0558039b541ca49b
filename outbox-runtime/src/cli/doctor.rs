//! `outbox doctor`.

use std::fmt::Write as _;

use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::answer::{Answer, Failure, plural, table};
use crate::{admin, admin::Severity};

pub(super) async fn doctor(db: &DatabaseConnection) -> Result<Answer, Failure> {
    let findings = admin::examine(db).await?;
    let word = |severity| match severity {
        Severity::Good => "good",
        Severity::Note => "note",
        Severity::Warning => "WARNING",
        Severity::Problem => "PROBLEM",
    };
    let mut text = table(
        &["", "SUBJECT", "FOUND"],
        findings.iter().map(|found| vec![word(found.severity).into(), found.subject.into(), found.found.clone()]),
    );
    for found in findings.iter().filter(|found| !found.remedy.is_empty()) {
        let _ = write!(text, "\n\n{}: {}\n  → {}", found.subject, found.found, found.remedy);
    }
    let problems = findings.iter().filter(|found| found.severity == Severity::Problem).count();
    let _ = write!(text, "\n\n{}", plural(problems as u64, "problem", "problems"));
    let json: Value = findings
        .iter()
        .map(|found| {
            let severity = word(found.severity).to_lowercase();
            json!({ "subject": found.subject, "severity": severity, "found": found.found, "remedy": found.remedy })
        })
        .collect();
    Ok(Answer { code: if problems > 0 { 3 } else { 0 }, ..Answer::new(text, json) })
}
