//! Whether a transaction is still open: what would follow its end would commit statement by statement.

use std::{
    future::Future,
    sync::atomic::{AtomicBool, Ordering},
};

use sea_orm::{ConnectionTrait as _, DatabaseTransaction, DbBackend};

use crate::{db::transaction::guard::is_gone, store::dialect::PROBE};

/// Of one transaction with all savepoints in it.
#[derive(Debug, Default)]
pub(crate) struct Open {
    /// A statement was cut off, by a time-out for instance. The database has gone on with it.
    doubt: AtomicBool,
    /// The database has ended the transaction by itself, or may have.
    gone: AtomicBool,
}

impl Open {
    /// There is a doubt if a statement is dropped half-way. Of a large future it would make two: see [`begun`](Self::begun).
    pub(crate) async fn during<T>(&self, statement: impl Future<Output = T>) -> T {
        let begun = self.begun();
        let outcome = statement.await;
        begun.over();
        outcome
    }

    /// There is a doubt unless it is told that what has begun is over.
    pub(crate) fn begun(&self) -> UnlessOver<'_> {
        UnlessOver { open: self, is_over: false }
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    pub(crate) fn note_gone(&self) {
        self.gone.store(true, Ordering::Release);
    }

    /// After a failure.
    pub(crate) async fn look(&self, tx: &DatabaseTransaction) {
        // Nothing is let through until the answer is there; nor is it if this is dropped half-way.
        if !self.gone.swap(true, Ordering::AcqRel) {
            self.gone.store(is_gone(tx).await, Ordering::Release);
        }
    }

    /// Whether a statement was cut off since the last look.
    pub(crate) async fn look_back(&self, tx: &DatabaseTransaction) -> bool {
        let was_cut_off = self.doubt.swap(false, Ordering::AcqRel);
        if was_cut_off {
            let backend = tx.get_database_backend();
            if backend == DbBackend::MySql {
                // The driver takes the answer to one statement for that to another from here on.
                self.note_gone();
                return true;
            }
            // On PostgreSQL it does so for one statement.
            drop(self.during(tx.execute_unprepared(PROBE)).await);
            if backend == DbBackend::Sqlite {
                self.look(tx).await;
            }
        }
        was_cut_off
    }
}

#[must_use]
pub(crate) struct UnlessOver<'o> {
    open: &'o Open,
    is_over: bool,
}

impl UnlessOver<'_> {
    pub(crate) fn over(mut self) {
        self.is_over = true;
    }
}

impl Drop for UnlessOver<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.open.doubt.store(true, Ordering::Release);
        }
    }
}
