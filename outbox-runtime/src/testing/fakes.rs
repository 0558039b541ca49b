//! Lets the seed of an exploration decide when a fake fails.

use std::collections::HashSet;

use crate::{
    clock::test_run,
    consumer::base::probe::{ExplorationProbe, is_in_best_effort_step},
    seed::{self, Hazard},
};

/// The fakes whose last call from a request has failed.
#[derive(Default)]
struct FailedRequests(HashSet<String>);

/// Returns whether the fake called `name` should fail this call. The seed of the
/// [exploration](crate::testing::explore) decides.
///
/// Call it after the fake has looked up the idempotency key, and before it takes effect:
///
/// ```
/// use std::collections::HashMap;
/// use outbox_runtime::testing::should_fail;
///
/// fn charge(charges: &mut HashMap<String, i64>, key: &str, cents: i64) -> anyhow::Result<()> {
///     if !charges.contains_key(key) {
///         anyhow::ensure!(!should_fail("charge"), "the gateway is unavailable");
///         charges.insert(key.to_owned(), cents);
///     }
///     Ok(())
/// }
/// ```
///
/// In a consumer or an index, a name fails at most once per attempt and step. If one step or handler calls several
/// operations of a fake, give each its own name. If the application returns the error and it is not permanent, the
/// attempt is repeated at once and does not count. In a request, a name never fails twice in a row, and the test must
/// accept the error or repeat the request.
///
/// Returns `false` outside an exploration or its Tokio runtime, before the first service has started, during the final
/// checks, and for a [best-effort](crate::testing::Exploration::best_effort) step or name.
pub fn should_fail(name: &str) -> bool {
    if seed::is_best_effort(name) || is_in_best_effort_step() {
        return false;
    }
    let fails = ExplorationProbe::current().map_or_else(|| fail_request(name), |probe| probe.fail_fake(name));
    if fails {
        seed::note(&format!("`should_fail` returned true for `{name}`"));
    }
    fails
}

fn fail_request(name: &str) -> bool {
    let is_injected = seed::inject(Hazard::Fake);
    let toggle = |failed: &mut FailedRequests| !failed.0.remove(name) && is_injected && failed.0.insert(name.into());
    test_run::with(toggle).unwrap_or(false)
}
