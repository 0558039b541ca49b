//! Runs the broker conformance suite against the spool.

use std::fs;

use outbox_runtime::{
    Envelope,
    prelude::*,
    testing::conformance::{Broker, Case, check},
    transport::SourceError,
};
use tempfile::TempDir;

use crate::spool::{Spool, SpoolSource};

/// A spool in a temporary directory. Simulates an outage by renaming the spool.
struct TestBroker(TempDir);

impl TestBroker {
    fn new() -> Result<Self, BoxError> {
        let broker = Self(tempfile::tempdir()?);
        fs::create_dir(broker.0.path().join("spool"))?;
        Ok(broker)
    }

    fn spool(&self) -> Spool {
        Spool::new(self.0.path().join("spool"))
    }
}

impl Broker for TestBroker {
    type Publisher = Spool;
    type Source = SpoolSource;

    async fn publisher(&self) -> Result<Spool, BoxError> {
        Ok(self.spool())
    }

    async fn source(&self, _: &str) -> Result<SpoolSource, BoxError> {
        Ok(self.spool().source())
    }

    async fn interrupt(&self) -> Result<bool, BoxError> {
        fs::rename(self.0.path().join("spool"), self.0.path().join("offline"))?;
        Ok(true)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        Ok(fs::rename(self.0.path().join("offline"), self.0.path().join("spool"))?)
    }

    /// The spool has no size limit, and writes one event at a time.
    fn skipped_cases(&self) -> &[Case] {
        &[Case::TooLarge, Case::Batch]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spool_passes_conformance_suite() -> Result<(), BoxError> {
    for case in Case::ALL {
        check(&TestBroker::new()?, case).await.map_err(|error| format!("{case:?}: {error}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_source_takes_over_unacknowledged_event() -> Result<(), BoxError> {
    let broker = TestBroker::new()?;
    let spool = broker.spool();
    spool.publish(&Envelope::new("parcel.passed", 1, serde_json::json!({ "town": "Ghent" }))).await?;
    let mut first = spool.source();
    let mut second = spool.source();
    let unacked = first.next().await?;
    assert!(unacked.is_some());
    assert!(matches!(second.next().await, Err(SourceError::Unavailable { .. })));
    drop((first, unacked));
    assert!(second.next().await?.is_some(), "the unacknowledged event should be redelivered");
    Ok(())
}
