//! A harness that kills a program at fault points and restarts it.

use std::{
    env, io,
    process::{Command, ExitStatus},
};

use tokio::task::spawn_blocking;

use crate::fault::{Fault, FaultPoint, arm};

const POINT_ENV: &str = "OUTBOX_CRASH_POINT";
const LOCATION_ENV: &str = "OUTBOX_CRASH_LOCATION";
/// The exit code of a child that ran to completion. Not 0, which the test harness also returns if no test matches.
const EXIT_COMPLETED: i32 = 86;
/// The exit code of a test binary after a panic.
#[cfg(not(unix))]
const EXIT_PANICKED: i32 = 101;

/// An error returned by [`crash_test`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CrashError {
    /// The program finished without reaching the fault point.
    #[error("program finished without reaching fault point {point}; remove the point or extend the program")]
    #[non_exhaustive]
    NotReached {
        /// The point that was not reached.
        point: FaultPoint,
    },
    /// The test binary has no test with the given path.
    #[error("test `{test}` not found in this binary; use the path shown by `cargo test -- --list`")]
    #[non_exhaustive]
    TestNotFound {
        /// The path that was passed to [`crash_test`].
        test: String,
    },
    /// The program failed for a reason other than the injected crash. See its output for the cause.
    #[error("program failed unexpectedly {when} ({status})")]
    #[non_exhaustive]
    Failed {
        /// The exit status of the child process.
        status: ExitStatus,
        /// Describes whether the first run or the restart failed.
        when: &'static str,
    },
    /// The child process could not be spawned.
    #[error("failed to spawn the child process")]
    Spawn(#[from] io::Error),
}

/// Tests that a program recovers from a crash at each of `points`.
///
/// For each point, this function:
///
/// 1. Calls `setup`, which creates fresh persistent state and returns its location, such as a database URL.
/// 2. Runs `program` with that location in a child process, which aborts when it first reaches the point.
/// 3. Runs `program` to completion in a second child process.
/// 4. Calls `check` with the location. It should panic if the state is wrong.
///
/// `test` is the path of the calling test, as printed by `cargo test -- --list`. Each child process reruns that test
/// from the start and exits inside this function, so a test can call it only once.
///
/// ```no_run
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::testing::{fault::FaultPoint, crash_test};
///
/// // #[tokio::test]
/// async fn order_and_event_are_saved_atomically() {
///     let points = [FaultPoint::BeforeCommit, FaultPoint::AfterCommit];
///     let setup = async || "postgres://localhost/orders_test".to_owned();
///     let program = async |url: String| {
///         let db = sea_orm::Database::connect(url).await.unwrap();
///         Order::place(4_200).save(&db).await.unwrap();
///     };
///     let check = async |url: String| { /* assert that every order has an event */ };
///     crash_test("order_and_event_are_saved_atomically", &points, setup, program, check).await.unwrap();
/// }
/// # fn main() {}
/// ```
///
/// # Errors
/// Returns [`CrashError`] if a child process cannot run the test, does not reach the point, or fails unexpectedly.
pub async fn crash_test(
    test: &str,
    points: &[FaultPoint],
    setup: impl AsyncFn() -> String,
    program: impl AsyncFnOnce(String),
    check: impl AsyncFn(String),
) -> Result<(), CrashError> {
    if let Ok(location) = env::var(LOCATION_ENV) {
        // This is a child process.
        let point = env::var(POINT_ENV).ok().and_then(|point| point.parse().ok());
        let guard = point.map(|point| arm(point, Fault::Kill, 1));
        program(location).await;
        drop(guard);
        std::process::exit(EXIT_COMPLETED);
    }
    for point in points {
        let location = setup().await;
        let crashed = run_child(test, &location, Some(*point)).await?;
        match crashed.code() {
            Some(EXIT_COMPLETED) => return Err(CrashError::NotReached { point: *point }),
            Some(0) => return Err(CrashError::TestNotFound { test: test.to_owned() }),
            _ if !was_aborted(crashed) => return Err(CrashError::Failed { status: crashed, when: "on the first run" }),
            _ => {}
        }
        let restarted = run_child(test, &location, None).await?;
        if restarted.code() != Some(EXIT_COMPLETED) {
            return Err(CrashError::Failed { status: restarted, when: "after the restart" });
        }
        check(location).await;
    }
    Ok(())
}

/// Returns whether the exit status is consistent with [`Fault::Kill`].
fn was_aborted(status: ExitStatus) -> bool {
    #[cfg(unix)]
    {
        use std::os::unix::process::ExitStatusExt as _;

        const SIGABRT: i32 = 6;
        status.signal() == Some(SIGABRT)
    }
    #[cfg(not(unix))]
    {
        status.code() != Some(EXIT_PANICKED)
    }
}

async fn run_child(test: &str, location: &str, point: Option<FaultPoint>) -> io::Result<ExitStatus> {
    let mut command = Command::new(env::current_exe()?);
    command
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(LOCATION_ENV, location)
        .env_remove(POINT_ENV);
    if let Some(point) = point {
        command.env(POINT_ENV, point.to_string());
    }
    spawn_blocking(move || command.status()).await.map_err(io::Error::other)?
}
