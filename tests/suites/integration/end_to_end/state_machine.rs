//! Runs random sequences of operations on a whole pipeline, and compares each step with the reference model. Every
//! sequence ends with the documented repairs, after which nothing may be left. Proptest shrinks a failing sequence.
//!
//! [`Reference`] models the delivery within each aggregate. [`journal_reference`] has the same structure, and models the
//! order between aggregates in a default projection.
//!
//! To add an operation:
//!
//! 1. Add a variant to [`Step`], and a line with its weight to [`Reference::next_step`].
//! 2. Add its precondition and result to [`Reference::allows`] and [`Reference::apply`]. If it can block events, add the
//!    way out to [`Reference::next_repair`].
//! 3. Run it in `Pipeline::execute`, and add any new state to `Snapshot`.

pub mod groups;

use std::{
    env,
    fmt::Debug,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_test_support::{
    Kind, block_on,
    fixtures::journal::{Fault, Release},
    load::{report, scale},
};
use proptest::{
    strategy::{Just, Strategy},
    test_runner::{Config, RngSeed, TestError, TestRunner},
};
use proptest_state_machine::Sequential;

use super::{
    journal_pipeline, journal_reference,
    pipeline::{MISSING_ROW, Pipeline},
    reference::{Reference, Role, Step, Transport, TxOutcome},
};

/// Runs the steps and then the repairs. Calls `on_step` before each of the former.
async fn run_steps(kind: Kind, mut reference: Reference, steps: Vec<Step>, on_step: impl Fn()) {
    let mut pipeline = Pipeline::new(kind, reference.transport).await;
    for step in steps {
        on_step();
        report(&format!("  {step:?}"));
        reference.apply(step);
        pipeline.run(&reference, step).await;
    }
    while let Some(step) = reference.next_repair() {
        report(&format!("  to drain: {step:?}"));
        reference.apply(step);
        pipeline.run(&reference, step).await;
    }
    assert!(reference.is_drained(), "the repairs have left events: {reference:#?}");
}

fn run_seed(kind: Kind, initial: Reference, seed: u64, shrinks: bool) -> Result<(), String> {
    let sequences = Sequential::new(
        (25..50_usize).into(),
        move || Just(initial.clone()),
        |reference: &Reference, step: &Step| reference.allows(*step),
        Reference::next_step,
        |mut reference: Reference, step: &Step| {
            reference.apply(*step);
            reference
        },
    );
    run_sequence(&sequences, seed, shrinks, |reference, steps, on_step| {
        block_on(Box::pin(run_steps(kind, reference, steps, on_step)));
    })
}

/// Odd seeds use batches.
fn run_journal_seed(kind: Kind, seed: u64) -> Result<(), String> {
    use journal_pipeline::Pipeline;
    use journal_reference::{Reference, Step};

    let sequences = Sequential::new(
        (20..30_usize).into(),
        move || Just(Reference::new(kind != Kind::Sqlite)),
        |reference: &Reference, step: &Step| reference.allows(*step),
        Reference::next_step,
        |mut reference: Reference, step: &Step| {
            reference.apply(*step);
            reference
        },
    );
    let batch_size = match seed % 3 {
        0 => None,
        1 => Some(16),
        _ => Some(1),
    };
    run_sequence(&sequences, seed, true, |reference, steps, on_step| {
        block_on(Box::pin(async {
            let mut pipeline = Pipeline::new(kind, reference, batch_size).await;
            for step in steps {
                on_step();
                pipeline.run(step).await;
            }
            pipeline.finish().await;
        }));
    })
}

/// Runs the sequence that `seed` determines. Describes a failure, after shrinking it for up to a minute if `shrinks`.
fn run_sequence<R: Debug, S: Debug>(
    sequences: &impl Strategy<Value = (R, Vec<S>, Option<Arc<AtomicUsize>>)>,
    seed: u64,
    shrinks: bool,
    run: impl Fn(R, Vec<S>, &dyn Fn()),
) -> Result<(), String> {
    let config = Config {
        cases: 1,
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        max_shrink_time: 60_000,
        max_shrink_iters: if shrinks { 1_000 } else { 0 },
        ..Config::default()
    };
    let result = TestRunner::new(config).run(sequences, |(reference, steps, started)| {
        report(&format!("OUTBOX_TEST_SEED={seed}"));
        // Shrinking first removes the steps that were never started.
        let on_step = move || {
            if let Some(started) = started.as_ref().filter(|_| shrinks) {
                started.fetch_add(1, Ordering::SeqCst);
            }
        };
        run(reference, steps, &on_step);
        Ok(())
    });
    result.map_err(|error| match error {
        TestError::Fail(reason, (_, steps, _)) => {
            let steps: Vec<String> = steps.iter().map(|step| format!("  {step:?}")).collect();
            format!("{reason}\nOUTBOX_TEST_SEED={seed} fails with these steps:\n{}", steps.join("\n"))
        }
        TestError::Abort(reason) => format!("OUTBOX_TEST_SEED={seed} was aborted: {reason}"),
    })
}

/// Runs consecutive seeds until the time is up, and at least one.
fn check_seeds(run: impl Fn(u64) -> Result<(), String>) {
    let first: u64 = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    let deadline = Instant::now() + scale(Duration::from_secs(5), Duration::from_mins(5));
    let mut seed = first;
    while seed == first || Instant::now() < deadline {
        run(seed).unwrap_or_else(|failure| panic!("{failure}"));
        seed = seed.wrapping_add(1);
    }
}

/// Odd seeds use batch handlers.
fn check(kind: Kind, transport: Transport) {
    check_seeds(|seed| run_seed(kind, Reference::new(transport, seed % 2 == 1), seed, true));
}

#[databases(sqlite, extended(postgres, mariadb))]
fn default_projection_applies_a_prefix_of_the_feed(kind: Kind) {
    check_seeds(|seed| run_journal_seed(kind, seed));
}

#[databases(extended(sqlite, postgres, mariadb))]
fn pipeline_with_broker_matches_reference_model(kind: Kind) {
    check(kind, Transport::Broker);
}

#[databases(sqlite, extended(postgres, mariadb))]
fn pipeline_with_database_transport_matches_reference_model(kind: Kind) {
    check(kind, Transport::Database);
}

#[databases(extended(sqlite, postgres, mariadb))]
fn pipeline_with_fanout_matches_reference_model(kind: Kind) {
    check(kind, Transport::Fanout);
}

#[databases(sqlite, extended(postgres, mariadb))]
fn bill_waits_for_the_row_of_a_lost_order(kind: Kind) {
    for repair in [Step::Replay, Step::Rebuild(Role::Ledger)] {
        let steps = vec![
            Step::Join { role: Role::Ledger, from_now: false, batches: true },
            Step::Change { order: 0, events: 2, outcome: TxOutcome::Commit },
            Step::Relay { lost_for: Some(Role::Ledger) },
            Step::Join { role: Role::Billing, from_now: false, batches: false },
            Step::Relay { lost_for: None },
            repair,
        ];
        block_on(Box::pin(run_steps(kind, Reference::new(Transport::Broker, false), steps, || ())));
    }
}

/// The old release also attempts the event, which must not postpone the retries of the new one.
#[databases(extended(sqlite, postgres, mariadb))]
async fn failing_event_of_a_new_type_is_retried_while_the_old_release_runs(kind: Kind) {
    use journal_reference::{EventType, Reference, Step};

    let mut pipeline = journal_pipeline::Pipeline::new(kind, Reference::new(false), Some(1)).await;
    for step in [
        Step::Start(Release::New),
        Step::Stop(Release::Old),
        Step::Save(EventType::Discounted, Some(Fault::UntilFixed)),
        Step::Start(Release::Old),
        Step::Wait,
    ] {
        pipeline.run(step).await;
    }
    pipeline.finish().await;
}

/// Names the bug of `tests/data/mutations.patch` that the patched library enables for the whole process.
const MUTATION_VARIABLE: &str = "OUTBOX_CHILD_MUTATION";

/// Checks that the enabled bug makes one of the first seeds fail with a missing row.
#[test]
#[ignore = "runs as a child process of other tests"]
fn child_process() {
    let Ok(mutation) = env::var(MUTATION_VARIABLE) else { return };
    let initial = Reference::new(Transport::Broker, false);
    let failure = (0..40).find_map(|seed| run_seed(Kind::Sqlite, initial.clone(), seed, false).err());
    let failure = failure.unwrap_or_else(|| panic!("no sequence detected {mutation}"));
    assert!(failure.contains(MISSING_ROW), "{failure}");
}

fn assert_detects(mutation: &str) {
    let child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "end_to_end::state_machine::child_process", "--ignored"])
        .env(MUTATION_VARIABLE, mutation)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && output.contains(" 1 passed"), "{}: {output}", child.status);
}

#[stage(mutations)]
#[test]
fn detects_catch_up_that_drops_events() {
    assert_detects("CatchUpDropsEvents");
}

#[stage(mutations)]
#[test]
fn detects_reset_that_keeps_progress() {
    assert_detects("ResetKeepsProgress");
}
