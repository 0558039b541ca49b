//! How long the log is kept: what a relay is told, and what it refuses.

use std::time::Duration;

use super::{RelayBuilder, RelayError, builder::Settings};
use crate::{
    retention::{ArchiveSink, CleanupConfig, Retention, archive::Sink},
    transport::Publisher,
};

impl<P: Publisher> RelayBuilder<P> {
    /// How long published events stay in the log. Unless told, this relay deletes nothing and leaves it to others to
    /// delete.
    ///
    /// Only published events ever go: what is pending, held, quarantined or scheduled stays, however old. One relay at a
    /// time cleans, beside publishing, in batches with pauses ([`cleanup_config`](Self::cleanup_config));
    /// [`RelayStatus::cleanup`](crate::RelayStatus) shows how far it is.
    ///
    /// Where live relays on the same tables are told different times, the longest counts for all of them, and
    /// [`Retention::Forever`] means that nothing is deleted while that relay lives. A relay that is stopped has no say.
    /// Give all the same: what a relay without a time of its own, or with `Forever`, publishes late counts from its
    /// recording.
    ///
    /// With [`Retention::None`] events leave the log with their acknowledgement, and what is left from another time goes
    /// by cleanup.
    pub fn retention(mut self, retention: Retention) -> Self {
        self.settings.retention = Some(retention);
        self
    }

    /// Whether to write down when each event was published, and by which relay, in `outbox_published` (default: only for
    /// those that [`Retention::For`] must count from their publication). It costs one row per event; the row goes with the
    /// event. Not with [`Retention::None`].
    ///
    /// ```
    /// # use outbox_runtime::{LocalBus, Relay};
    /// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
    /// let relay = Relay::builder(db, bus).audit_publications(true).start().await?;
    /// # drop(relay);
    /// # Ok(()) }
    /// ```
    pub fn audit_publications(mut self, audits: bool) -> Self {
        self.settings.audits = audits;
        self
    }

    /// Where events go before cleanup deletes them. Only with [`Retention::For`], and to be given to each relay, since any
    /// of them may be the one that cleans.
    ///
    /// ```
    /// use std::time::Duration;
    /// use outbox_runtime::{ArchiveSink, LocalBus, Relay, Retention};
    ///
    /// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus, sink: impl ArchiveSink) -> Result<(), outbox_runtime::RelayError> {
    /// let week = Duration::from_secs(7 * 24 * 3_600);
    /// let relay = Relay::builder(db, bus).retention(Retention::For(week)).archive(sink).start().await?;
    /// # drop(relay);
    /// # Ok(()) }
    /// ```
    pub fn archive(mut self, sink: impl ArchiveSink) -> Self {
        self.settings.archive = Some(Sink::new(sink));
        self
    }

    /// How fast cleanup goes.
    ///
    /// ```
    /// # use outbox_runtime::{CleanupConfig, LocalBus, Relay};
    /// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
    /// let relay = Relay::builder(db, bus).cleanup_config(CleanupConfig::default().batch(500)).start().await?;
    /// # drop(relay);
    /// # Ok(()) }
    /// ```
    pub fn cleanup_config(mut self, pace: CleanupConfig) -> Self {
        self.settings.pace = pace;
        self
    }
}

pub(super) fn check(settings: &Settings) -> Result<(), RelayError> {
    let refuse = |text: &str| Err(RelayError::Setting(text.into()));
    match settings.retention {
        Some(Retention::For(Duration::ZERO)) => {
            refuse("the log is to be kept for no time: `Retention::None` says that it goes with the acknowledgement")
        }
        Some(Retention::None) if settings.archive.is_some() => refuse(
            "`Retention::None` deletes events with their acknowledgement, before an archive could take them: use `Retention::For`",
        ),
        Some(Retention::None) if settings.audits => refuse(
            "`Retention::None` leaves nothing of an event, so its publication cannot be audited: use `Retention::For`",
        ),
        None | Some(Retention::Forever) if settings.archive.is_some() => {
            refuse("this relay deletes nothing, so nothing would reach the archive: set `Retention::For`")
        }
        _ => Ok(()),
    }
}
