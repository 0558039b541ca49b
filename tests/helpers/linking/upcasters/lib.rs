//! Every test program depends on this crate, but only `area_contracts` references it.

use meter_events::{MeterReadV2, MeterReadV3};
use outbox_runtime::prelude::*;

#[upcaster]
#[allow(clippy::needless_pass_by_value, reason = "upcasters have a fixed signature")]
fn to_watt_hours(old: MeterReadV2, _: &EventContext) -> Result<MeterReadV3, &'static str> {
    Ok(MeterReadV3 { reading: old.reading.checked_mul(1_000).ok_or("reading is too large")? })
}
