//! The error of a schema lock check, and the parts that its messages share.

use std::{fmt::Display, path::Path};

/// An error returned when a schema lock or contract check fails.
///
/// The `Display` output lists every problem and how to fix it.
///
/// ```
/// use outbox_runtime::schema::SchemaLock;
///
/// let error = SchemaLock::new("schemas").within("unlinked").check().unwrap_err();
/// assert_eq!(error.problems.len(), 1);
/// assert!(error.to_string().contains("use my_service as _;"));
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{}", .problems.join("\n\n"))]
#[non_exhaustive]
pub struct LockError {
    /// A message for each problem, including its remedy. Never empty.
    pub problems: Vec<String>,
}

pub(super) fn file_problem(path: &Path, error: impl Display) -> String {
    format!("failed to load or save {}: {error}", path.display())
}

pub(super) fn conflict_problem(path: &Path) -> String {
    format!(
        "{} has merge conflicts\n\
         help: resolve the conflicts in the code, and give your change the next free version; then run \
         `OUTBOX_LOCK_REDO=origin/main cargo test`, naming the branch that you deploy",
        path.display()
    )
}

/// Names a field in a message. An empty path stands for the whole payload.
pub(super) fn location(field_path: &str) -> String {
    if field_path.is_empty() { String::new() } else { format!(" at `{field_path}`") }
}
