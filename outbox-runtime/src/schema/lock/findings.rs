//! The result of a check, sorted by what the developer must do about each part.

/// The result of checking one event type, or the readers.
#[derive(Default)]
pub(super) struct Findings {
    /// Contradictions between the code and the files, which must then not be written.
    pub(super) conflicts: Vec<String>,
    /// Problems that are resolved by adding to the files.
    pub(super) omissions: Vec<String>,
    /// Descriptions of the updates to the files.
    pub(super) notes: Vec<String>,
}
