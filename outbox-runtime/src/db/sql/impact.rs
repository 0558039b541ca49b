//! What SQL does to its transaction and session, under the least favourable reading.

use super::tokens::{Failure, StatementTokens, Tokens};
use crate::db::Dialect;

/// How long a change other than that of rows can be observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Statement,
    /// A local setting or a savepoint, which the later events of a batch would see.
    Transaction,
    /// PostgreSQL's search path, which stays in the session unless it is restored.
    SearchPath,
    /// The pool's next user would see the change.
    Session,
}

/// A reason not to run SQL in a MySQL transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Refusal {
    /// `USE`, which only a handler may not run.
    SelectsDatabase,
    Unreadable,
    /// The statement with these keywords commits or rolls back.
    Ends(&'static str),
    /// The statement runs other statements, which can commit or swallow a deadlock.
    RunsOthers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Impact {
    pub(crate) reach: Reach,
    pub(crate) refusal: Option<Refusal>,
}

impl Impact {
    pub(super) const NONE: Self = Self::allowed(Reach::Statement);

    pub(super) const fn allowed(reach: Reach) -> Self {
        Self { reach, refusal: None }
    }

    pub(super) const fn refused(refusal: Refusal) -> Self {
        Self { reach: Reach::Session, refusal: Some(refusal) }
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self { reach: self.reach.max(other.reach), refusal: self.refusal.max(other.refusal) }
    }

    /// Combines the statements of every reading of `sql`.
    ///
    /// An open quote in only some readings is ordinary, as in `'it\'s'`. Such a server would reject that statement, but
    /// MySQL first runs the earlier ones.
    pub(super) fn of_all(sql: &str, dialect: Dialect, classify: &dyn Fn(&StatementTokens<'_>) -> Self) -> Self {
        let mut impact = Self::NONE;
        let (mut is_readable, mut is_supported) = (false, true);
        for mut tokens in Tokens::readings(sql, dialect) {
            while let Some(statement) = tokens.next_statement() {
                impact = impact.and(classify(&statement));
            }
            is_readable |= tokens.failure().is_none();
            is_supported &= tokens.failure() != Some(Failure::Unsupported);
        }
        if is_readable && is_supported { impact } else { impact.and(Self::refused(Refusal::Unreadable)) }
    }
}
