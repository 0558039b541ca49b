//! Checks the large configurations, then prints a counterexample for each mutation.
//!
//! Run with `cargo run --release -p outbox-model`.
#![allow(clippy::print_stdout, reason = "this binary prints a report")]

use std::{process::ExitCode, time::Instant};

use outbox_model::{Config, Counterexample, Invariant, Mutation, Outcome, check};

fn main() -> ExitCode {
    println!("Invariants");
    for invariant in Invariant::ALL {
        println!("  {invariant:?}: {invariant}");
    }
    println!("\nUnmodified protocol");
    let mut is_as_expected = true;
    for config in Config::LARGE {
        let started = Instant::now();
        let Outcome { states, depth, counterexample } = check(config, None);
        println!("  {config}: {states} states, depth {depth}, {} s", started.elapsed().as_secs());
        is_as_expected &= counterexample.is_none();
        print(counterexample);
    }
    println!("\nMutations");
    for mutation in Mutation::ALL {
        let Outcome { states, counterexample, .. } = check(mutation.config(), Some(mutation));
        println!("\n  {mutation:?}: {mutation} ({states} states)");
        is_as_expected &= counterexample.is_some();
        print(counterexample);
    }
    if is_as_expected { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print(counterexample: Option<Counterexample>) {
    let Some(Counterexample { invariant, steps }) = counterexample else { return };
    for (number, step) in (1..).zip(steps) {
        println!("    {number:2}. {step}");
    }
    println!("    Violated: {invariant}.");
}
