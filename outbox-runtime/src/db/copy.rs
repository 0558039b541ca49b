//! Restricts a process that runs on a copy of a database, according to `OUTBOX_COPY`.
//!
//! The variable and the database's mark must agree. Either alone could silently omit the effects of production.

use std::{env, ffi::OsString, sync::LazyLock};

use super::error::StoreError;

static MODE: LazyLock<Option<OsString>> = LazyLock::new(|| {
    env::var_os("OUTBOX_COPY")
        .inspect(|mode| tracing::warn!(mode = %mode.display(), "`OUTBOX_COPY` is set; effects do not run"))
});

/// Returns whether this process runs only on copies.
pub(crate) fn is_enabled() -> bool {
    MODE.is_some()
}

/// Fails unless the database's mark agrees with the variable.
pub(crate) fn check_mark(is_copy: bool) -> Result<(), StoreError> {
    let (problem, remedy) = match &*MODE {
        Some(mode) if mode != "offline" && mode != "own-broker" => {
            (format!("invalid `OUTBOX_COPY` value `{}`", mode.display()), "use `offline` or `own-broker`")
        }
        Some(_) if !is_copy => (
            "`OUTBOX_COPY` is set, but the database is not marked as a copy".into(),
            "check its address, and if it is a copy, run `outbox mark-copy --reason staging`",
        ),
        None if is_copy => (
            "the database is marked as a copy".into(),
            "set `OUTBOX_COPY=offline`, or if it is production, run `outbox mark-copy --undo --reason mistake`",
        ),
        _ => return Ok(()),
    };
    Err(StoreError::Setting { problem, remedy })
}

/// Fails unless this process may use a transport outside the database.
pub(crate) fn check_transport(is_broker: bool) -> Result<(), StoreError> {
    let (problem, remedy) = match &*MODE {
        Some(_) if !is_broker => ("a copy cannot publish to webhooks or unknown destinations", "remove that publisher"),
        Some(mode) if mode != "own-broker" => (
            "an offline copy can only use the database transport",
            "if production does not use this broker, set `OUTBOX_COPY=own-broker`",
        ),
        _ => return Ok(()),
    };
    Err(StoreError::Setting { problem: problem.into(), remedy })
}
