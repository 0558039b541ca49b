//! An event whose upcaster is in `meter-upcasters`.

use outbox_runtime::prelude::*;

/// A meter was read.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "meter.read", version = 4)]
#[changed(in = 2, renamed(value => reading))]
#[changed(in = 3, retyped(reading: i64), external)]
#[changed(in = 4, renamed(reading => watt_hours))]
pub struct MeterRead {
    /// In kilowatt hours before version 3.
    pub watt_hours: i64,
}
