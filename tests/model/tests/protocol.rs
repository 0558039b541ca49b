//! Checks the small configurations and every mutation.

use outbox_model::{Config, Mutation, check};

#[test]
fn invariants_hold_in_every_state() {
    for config in Config::SMALL {
        let outcome = check(config, None);
        assert!(outcome.counterexample.is_none(), "{config}: {:#?}", outcome.counterexample);
    }
}

#[test]
fn every_mutation_violates_an_invariant() {
    for mutation in Mutation::ALL {
        assert!(check(mutation.config(), Some(mutation)).counterexample.is_some(), "undetected mutation: {mutation}");
    }
}
