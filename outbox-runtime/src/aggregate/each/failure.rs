//! Distinguishes the failure of one row from a failure that would affect all rows.

use std::{error::Error, sync::Arc};

use sea_orm::DbErr;

use crate::{
    aggregate::{
        error::{LoadError, SaveError},
        root::Aggregate,
        transact::FromTxError,
    },
    db::{TxError, database_error, is_invalid_data, is_outage, is_raised_by_trigger, setup_hint},
};

/// The reason a page did not commit.
pub(super) enum Failure {
    /// The page was rolled back, and may succeed without one of its rows.
    Row(Arc<dyn Error + Send + Sync>),
    /// Stops the call. This includes unknown errors, because a rejection moves the resume key past its row.
    Fatal(anyhow::Error),
}

impl Failure {
    pub(super) fn of_load<A: Aggregate>(error: LoadError) -> Self {
        let is_row = match &error {
            LoadError::Db { source, .. } => is_caused_by_row(source),
            LoadError::Invalid(_) => A::__table().parts().is_ok(),
            _ => false,
        };
        if is_row { Self::Row(Arc::new(error)) } else { Self::Fatal(error.into()) }
    }

    pub(super) fn of_save(error: SaveError) -> Self {
        let is_row = match &error {
            SaveError::Db { source, .. } | SaveError::Tx(TxError::Rejected(source)) => is_caused_by_row(source),
            SaveError::Header { .. }
            | SaveError::Payload { .. }
            | SaveError::NotFound { .. }
            | SaveError::Conflict { .. }
            | SaveError::Invalid(_)
            | SaveError::Moved { .. }
            | SaveError::Key { .. } => true,
            // This includes a refused reparenting, because separate transactions would store both of its halves.
            _ => false,
        };
        if is_row { Self::Row(Arc::new(error)) } else { Self::Fatal(error.into()) }
    }

    pub(super) fn into_error(self) -> anyhow::Error {
        match self {
            Self::Row(error) => anyhow::Error::new(error),
            Self::Fatal(error) => error,
        }
    }
}

impl FromTxError for Failure {
    fn from_tx_error(error: TxError) -> Self {
        Self::of_save(SaveError::Tx(error))
    }
}

fn is_caused_by_row(error: &DbErr) -> bool {
    if is_outage(error) || !setup_hint(error).is_empty() {
        return false;
    }
    // The remaining errors of the client come from decoding a row or from an entity's hook.
    database_error(error).is_none() || is_invalid_data(error) || is_raised_by_trigger(error)
}
