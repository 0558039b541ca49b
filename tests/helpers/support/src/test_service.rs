//! Runs consumers in a `TestService`.

use std::{fmt::Debug, time::Duration};

use outbox_runtime::{
    ServiceBuilder,
    prelude::*,
    testing::{ProblemKind, TestError, TestService, Transcript},
};

use crate::TestDb;

pub const HOUR: Duration = Duration::from_hours(1);
pub const DAY: Duration = Duration::from_hours(24);

pub fn service(db: &TestDb) -> ServiceBuilder {
    Service::builder(db.conn.clone())
}

/// Starts the consumers on the database transport.
pub async fn deploy(
    db: &TestDb,
    consumers: impl IntoIterator<Item = impl Into<ConsumerBuilder>>,
) -> Result<TestService, TestError> {
    let transport = DatabaseTransport::new(db.conn.clone());
    let service =
        consumers.into_iter().fold(service(db), |service, next| service.add_consumer(next, transport.source()));
    TestService::new(service).await
}

/// Runs the consumers until they are idle.
pub async fn settle(
    db: &TestDb,
    consumers: impl IntoIterator<Item = impl Into<ConsumerBuilder>>,
) -> Result<Transcript, TestError> {
    deploy(db, consumers).await?.settle().await
}

/// Asserts that a call has failed with exactly one problem, and that its message contains `part`.
#[track_caller]
pub fn assert_problem<T: Debug>(result: Result<T, TestError>, name: &str, kind: ProblemKind, part: &str) -> Transcript {
    let error = result.unwrap_err();
    let TestError::Problems(transcript) = &error else { panic!("{error:?}") };
    let [problem] = transcript.problems() else { panic!("{error:?}") };
    assert_eq!((problem.name.as_str(), problem.kind), (name, kind), "{error:?}");
    assert!(problem.message.contains(part) && error.to_string().contains(part), "{error:?}");
    transcript.clone()
}

/// Returns the lines of a transcript that show external calls.
pub fn calls(transcript: &impl ToString) -> Vec<String> {
    transcript
        .to_string()
        .lines()
        .filter(|line| line.contains(" called `"))
        .map(|line| line.trim().to_owned())
        .collect()
}
