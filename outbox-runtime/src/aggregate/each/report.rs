//! The progress and errors that `modify_each` reports.

use std::{error::Error, fmt, sync::Arc};

const MAX_LISTED_REJECTIONS: usize = 100;

/// The committed work of one `modify_each` call. `K` is the primary key.
#[derive(Clone, Debug)]
#[must_use = "rows may have been rejected; check `rejected`"]
#[non_exhaustive]
pub struct Progress<K> {
    /// The number of roots that were saved, including those that the method left unchanged.
    pub accepted: u64,
    /// The number of rejected rows.
    pub rejected: u64,
    /// The first 100 rejected rows. Every rejection is listed in its [`Page`], and its key is logged.
    pub rejections: Vec<Rejection<K>>,
    /// The key to [resume after](crate::aggregate::ModifyEach::resume_after): that of the last committed page, or else
    /// the one with which the call started.
    pub last_key: Option<K>,
}

impl<K> Progress<K> {
    pub(super) fn new(last_key: Option<K>) -> Self {
        Self { accepted: 0, rejected: 0, rejections: Vec::new(), last_key }
    }

    pub(super) fn record(&mut self, page: Page<K>) {
        self.accepted += page.accepted;
        self.rejected += page.rejections.len() as u64;
        self.rejections.extend(page.rejections);
        self.rejections.truncate(MAX_LISTED_REJECTIONS);
        self.last_key = Some(page.last_key);
    }
}

/// The work of one transaction of `modify_each`. `K` is the primary key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page<K> {
    /// The key after which the page starts. If the stored key differs, another process is doing the same work.
    pub previous_key: Option<K>,
    /// The key to [resume after](crate::aggregate::ModifyEach::resume_after) once the page has committed.
    pub last_key: K,
    /// The number of roots that were saved, including those that the method left unchanged.
    pub accepted: u64,
    /// All rejected rows of the page.
    pub rejections: Vec<Rejection<K>>,
}

/// A row for which `modify_each` has stored no changes or events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rejection<K> {
    /// The row's primary key.
    pub key: K,
    /// The method's error, a [`LoadError`](crate::aggregate::LoadError) or a
    /// [`SaveError`](crate::aggregate::SaveError).
    pub error: Arc<dyn Error + Send + Sync>,
}

/// An error returned by a root's `modify_each`. `K` is the primary key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ModifyEachError<K: fmt::Debug> {
    /// The query or the place of the call is not supported. No statement was sent.
    #[error("cannot run `modify_each` on aggregate `{aggregate}`: {problem}")]
    #[non_exhaustive]
    Refused {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The cause and its remedy.
        problem: &'static str,
    },
    /// PostgreSQL's row-level security hides rows of the root's table, and the pool selects no tenant. Nothing was
    /// changed.
    #[error("cannot run `modify_each` on aggregate `{aggregate}`: {problem}")]
    #[non_exhaustive]
    RowSecurity {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The table, its policies and the remedy.
        problem: String,
    },
    /// A failure occurred that no single row caused, such as an outage or an error from `before_commit`.
    ///
    /// After [`TxError::Commit`](crate::TxError::Commit), one more page than `progress` shows may have committed. Fix
    /// the cause in `source`, and resume after your stored key or `progress.last_key`.
    #[error("`modify_each` on aggregate `{aggregate}` stopped; {}", advice(.progress, *.has_hook))]
    #[non_exhaustive]
    Stopped {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The work that has committed.
        progress: Progress<K>,
        /// Whether `before_commit` was set. A key that it stores can be ahead of `progress`, and takes precedence.
        has_hook: bool,
        /// The underlying error.
        #[source]
        source: anyhow::Error,
    },
}

fn advice<K: fmt::Debug>(progress: &Progress<K>, has_hook: bool) -> String {
    if has_hook {
        "if `before_commit` stores the key, read it again before resuming".to_owned()
    } else {
        format!("continue with `resume_after({:?})`", progress.last_key)
    }
}
