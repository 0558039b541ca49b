//! Checks for stuck and overdue saga instances.

use super::{
    alert,
    finding::{Finding, Severity, count, finding},
};
use crate::{store::inbox::sagas::SagaProblems, telemetry::shell_word};

pub(super) fn check_saga(SagaProblems { name, stuck, overdue }: &SagaProblems) -> impl Iterator<Item = Finding> {
    let quoted = shell_word(name);
    let list = format!("run `outbox saga list --name {quoted} --stuck`");
    let check = "check that a ready consumer runs this saga, and see `outbox saga buffered`".to_owned();
    let problems = [(*stuck, "stuck", alert::SAGA_STUCK, list), (*overdue, "overdue", alert::SAGA_OVERDUE, check)];
    problems.into_iter().filter(|(number, ..)| *number > 0).map(move |(number, state, alert, remedy)| {
        let found = format!("saga `{name}` has {}", count(number, &format!("{state} instance")));
        finding("sagas", Severity::Problem, found, &remedy).raising(alert, name)
    })
}
