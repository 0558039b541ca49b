//! `outbox doctor`.

use std::fmt::Write as _;

use outbox_runtime::admin::{self, unstable::Severity};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    error::{CliError, EXIT_PROBLEMS_FOUND},
    output::{Output, escape, plural, table},
};

pub(super) async fn run(db: &DatabaseConnection) -> Result<Output, CliError> {
    let findings = admin::unstable::examine(db).await?;
    let label = |severity| match severity {
        Severity::Good => "good",
        Severity::Warning => "WARNING",
        Severity::Problem => "PROBLEM",
        _ => "note",
    };
    let mut text = table(
        &["", "SUBJECT", "FINDING"],
        findings
            .iter()
            .map(|finding| vec![label(finding.severity).into(), finding.subject.into(), finding.found.clone()]),
    );
    for finding in findings.iter().filter(|finding| !finding.remedy.is_empty()) {
        let _ = write!(text, "\n\n{}: {}\n  → {}", finding.subject, escape(&finding.found), escape(&finding.remedy));
    }
    let count = |severity: Severity| findings.iter().filter(|finding| finding.severity == severity).count() as u64;
    let (problems, warnings) = (count(Severity::Problem), count(Severity::Warning));
    let _ = write!(text, "\n\n{}", plural(problems, "problem", "problems"));
    if warnings > 0 {
        let _ = write!(text, ", {}", plural(warnings, "warning", "warnings"));
    }
    let json: Value = findings
        .iter()
        .map(|finding| {
            let severity = label(finding.severity).to_lowercase();
            json!({
                "subject": finding.subject,
                "severity": severity,
                "found": finding.found,
                "remedy": finding.remedy,
            })
        })
        .collect();
    Ok(Output { exit_code: if problems > 0 { EXIT_PROBLEMS_FOUND } else { 0 }, ..Output::new(text, json) })
}
