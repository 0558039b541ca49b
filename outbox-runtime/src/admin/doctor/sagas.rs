//! Checks for stuck and overdue saga instances.

use super::finding::{Finding, Severity, count, finding};
use crate::{store::inbox::sagas::SagaProblems, telemetry::shell_word};

pub(super) fn check_saga(SagaProblems { name, stuck, overdue }: &SagaProblems) -> impl Iterator<Item = Finding> {
    let quoted = shell_word(name);
    let problems = [
        (*stuck, "stuck", format!("run `outbox saga list --name {quoted} --stuck`")),
        (*overdue, "overdue", "check that a ready consumer runs this saga, and see `outbox saga buffered`".to_owned()),
    ];
    problems.into_iter().filter(|(number, ..)| *number > 0).map(move |(number, state, remedy)| {
        let found = format!("saga `{name}` has {}", count(number, &format!("{state} instance")));
        finding("sagas", Severity::Problem, found, &remedy)
    })
}
