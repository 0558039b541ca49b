//! The entry point shared by `before` and `after`. Given a parcel ID, it saves that parcel. Given `consume`, it runs a
//! relay and a consumer that records events in `deliveries`.

use std::env;

use outbox_runtime::{BoxError, prelude::*, testing::LocalTransport};
use sea_orm::{ConnectionTrait as _, Database};

use super::{ParcelEvent, describe, new_parcel};

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub(crate) async fn run() -> Result<(), BoxError> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [url, command] = &arguments[..] else {
        return Err("expected a database URL followed by `consume` or a parcel ID".into());
    };
    let db = Database::connect(url).await?;
    if command != "consume" {
        new_parcel(command.parse()?).save(&db).await?;
        return Ok(());
    }
    let transport = LocalTransport::new(["desk"])?;
    let relay = Relay::builder(db.clone(), transport.clone()).start().await?;
    let consumer = Consumer::builder(db, "desk").on(async |event: ParcelEvent, delivery: Delivery, tx: &Tx| {
        let id = delivery.aggregate_id();
        let sequence = delivery.aggregate_sequence();
        tx.execute_unprepared(&format!("INSERT INTO deliveries VALUES ('{id}', {sequence}, '{}')", describe(event)))
            .await?;
        Ok(())
    });
    // Runs until the process is killed.
    consumer.run(transport.source("desk")?).await?;
    relay.stop().await?;
    Ok(())
}
