//! Integrates a custom broker by implementing `Publisher` and `Source`. The broker is a directory with one file per
//! event.
//!
//! ```text
//! cargo run -p bring-your-own-broker
//! cargo test -p bring-your-own-broker    # run the conformance suite
//!
//! parcels ─ relay ─► 0000000000000000001-….json ─► tracking
//!                    0000000000000000002-….json
//! ```
//!
//! `spool.rs` implements both traits, and `conformance.rs` tests them. This program sends parcel tracking events
//! through the directory and checks that they arrive in order.
#![allow(missing_docs, unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

#[cfg(test)]
mod conformance;
mod spool;

use outbox_runtime::{prelude::*, transport::StartFrom};
use sea_orm::{Database, QueryOrder as _, Schema, Set, entity::prelude::*};
use tracing_subscriber::filter::LevelFilter;

use crate::spool::Spool;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.passed", version = 1)]
pub struct Passed {
    pub town: String,
}

#[aggregate(root = Parcel, name = "parcel", events(Passed))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "parcels")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub town: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Parcel {
    fn pass(&mut self, town: &str) {
        self.town = town.into();
        self.emit(Passed { town: town.to_owned() });
    }
}

/// The read model: one row for each town that a parcel has passed through.
mod track {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "tracks")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub line: i64,
        pub parcel: String,
        pub town: String,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

async fn record_location(event: ParcelEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let ParcelEvent::Passed(Passed { town }) = event;
    let parcel = delivery.aggregate_id().to_owned();
    track::ActiveModel { parcel: Set(parcel), town: Set(town), ..Default::default() }.insert(tx).await?;
    Ok(())
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its results")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let db = Database::connect("sqlite::memory:").await?;
    outbox_runtime::migrate(&db).await?;
    let schema = Schema::new(db.get_database_backend());
    db.execute(&schema.create_table_from_entity(Entity)).await?;
    db.execute(&schema.create_table_from_entity(track::Entity)).await?;

    let dir = tempfile::tempdir()?;
    let spool = Spool::new(dir.path());
    let relay = Relay::builder(db.clone(), spool.clone()).start().await?;
    let towns = ["Ghent", "Lille", "Paris", "Lyon"];
    for id in 1..=3 {
        let mut parcel = Parcel::new(Model { id, town: String::new() });
        for town in towns {
            parcel.pass(town);
        }
        parcel.save(&db).await?;
    }
    relay.status().wait_for(|status| status.published == 12).await?;
    relay.stop().await?;
    println!("published {} events to {}", spool.events()?.len(), dir.path().display());

    let tracking = Consumer::builder(db.clone(), "tracking").start_from(StartFrom::Beginning).on(record_location);
    let tracking = tracking.start(spool.source()).await?;
    tracking.status().wait_for(|status| status.applied + status.parked >= 12).await?;
    tracking.stop().await?;
    println!("{} events remain after consuming", spool.events()?.len());
    for parcel in ["1", "2", "3"] {
        let query = track::Entity::find().filter(track::Column::Parcel.eq(parcel)).order_by_asc(track::Column::Line);
        let passed: Vec<String> = query.all(&db).await?.into_iter().map(|row| row.town).collect();
        println!("parcel {parcel}: {}", passed.join(", "));
        assert_eq!(passed, towns);
    }
    assert!(spool.events()?.is_empty(), "acknowledged events should be deleted");
    Ok(())
}
