//! The channels between a call and the task of its group.

use std::time::Duration;

use sea_orm::{DbErr, sea_query::ValueTuple};
use tokio::sync::{mpsc, oneshot};

use crate::{
    aggregate::{
        bulk::seat::Posted,
        outgoing::{Outgoing, Receipt},
    },
    db::TxError,
};

/// How long a group accepts calls, and how long it waits for one. Its statements have the same limit for locks.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(50);
/// How long a group waits for a call if its calls would also wait for each other alone, as on one row or on SQLite.
pub(super) const MAX_SERIAL_WAIT: Duration = Duration::from_millis(500);

/// A call, as its group sees it.
pub(super) struct Member {
    /// Declared first, so that a call that loses its `messages` can read the reason.
    pub(super) verdict: VerdictSender,
    /// The key of a stored row.
    pub(super) row: Option<ValueTuple>,
    /// Closed if the call has failed or was cancelled.
    pub(super) messages: mpsc::UnboundedReceiver<Message>,
    pub(super) has_written: bool,
}

pub(super) enum Message {
    Request(Posted),
    /// The call's last message.
    Commit(Outgoing),
}

/// `Ok(None)` if nothing was stored, and the call must run again alone.
pub(super) type Verdict = Result<Option<Receipt>, TxError>;

/// Reports a rollback when it is dropped, which includes a panic and the shutdown of the runtime.
pub(super) struct VerdictSender(pub(super) Option<oneshot::Sender<Verdict>>);

impl VerdictSender {
    pub(super) fn is_cancelled(&self) -> bool {
        self.0.as_ref().is_none_or(oneshot::Sender::is_closed)
    }
}

impl Drop for VerdictSender {
    fn drop(&mut self) {
        if let Some(sender) = self.0.take() {
            let _ = sender.send(Ok(None));
        }
    }
}

/// Returns the error with which a group rolls back, although no statement has failed.
pub(super) fn abandoned(reason: &str) -> DbErr {
    DbErr::Custom(reason.to_owned())
}
