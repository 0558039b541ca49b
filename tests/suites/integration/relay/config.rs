//! Configuration checks at relay startup.

use std::time::Duration;

use outbox_runtime::{
    Envelope, Relay, StoreError,
    relay::RelayError,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{Kind, TestDb, publisher::Recorder};

struct WithClientTimeout;

impl Publisher for WithClientTimeout {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        Ok(())
    }
    fn destination(&self) -> Destination {
        Destination::unchecked().client_timeout(Duration::from_secs(5))
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn invalid_settings_are_rejected(db: TestDb) {
    let setting_error = |error: RelayError| match error {
        RelayError::InvalidConfig(text) => text,
        other => panic!("{other:?}"),
    };
    let builder = || Relay::builder(db.conn.clone(), WithClientTimeout).lease(Duration::from_secs(10));
    let text = setting_error(builder().publish_timeout(Duration::from_secs(8)).start().await.unwrap_err());
    assert!(text.contains("5s") && text.contains("8s") && text.contains("10s"), "{text}");
    let text = setting_error(builder().publish_timeout(Duration::from_secs(5)).start().await.unwrap_err());
    assert!(text.contains("client"), "{text}");
    builder().publish_timeout(Duration::from_millis(7_999)).start().await.unwrap().stop().await.unwrap();
    setting_error(
        Relay::builder(db.conn.clone(), WithClientTimeout).lease(Duration::from_millis(99)).start().await.unwrap_err(),
    );
    let unchecked = Relay::builder(db.conn.clone(), Recorder::new()).broker_name("a").start().await.unwrap_err();
    assert!(setting_error(unchecked).contains("broker_name"));
    let too_long = Relay::builder(db.conn.clone(), Recorder::new()).lease(Duration::MAX).start().await.unwrap_err();
    assert!(setting_error(too_long).contains("maximum of one day"));
    let too_large = Relay::builder(db.conn.clone(), Recorder::new()).fetch_size(usize::MAX).start().await.unwrap_err();
    assert!(setting_error(too_large).contains("fetch_size"));
    setting_error(Relay::builder(db.conn.clone(), WithClientTimeout).relay_id("").start().await.unwrap_err());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn start_fails_without_migrations(kind: Kind) {
    let db = TestDb::empty(kind).await;
    let error = Relay::builder(db.conn.clone(), Recorder::new()).start().await.unwrap_err();
    assert!(matches!(error, RelayError::Store(StoreError::NotMigrated)), "{error:?}");
}
