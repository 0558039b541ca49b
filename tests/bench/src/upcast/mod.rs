//! Measures decoding a version 1 payload of an event whose latest version is 5.

mod shipment;

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use anyhow::Result;
use outbox_runtime::{Envelope, Payload as _};

use self::shipment::Shipped;
use crate::report::{Case, Goal, IS_SET, RunOptions};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UpcastArguments {
    /// Number of payloads decoded per round.
    #[arg(long, default_value_t = 500_000, default_value_if("quick", IS_SET, "5000"))]
    pub(crate) payloads: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Old,
    New,
}

pub(crate) async fn run(payloads: u32, options: &RunOptions) -> Result<()> {
    let old = Envelope::new(Shipped::TYPE, 1, shipment::version_1());
    let new = Envelope::new(Shipped::TYPE, Shipped::VERSION, shipment::version_5());
    let mut case = Case::new("upcast", "decode a payload".into(), "ns", Variant::Old, "version 1");
    case = case.against(Variant::New, "version 5 (latest)", Goal::AtMost(2.5));
    let run_once = async |variant| match variant {
        Variant::Old => nanos_per_decode(payloads, &old, |event| Ok(Shipped::load(&event)?)),
        Variant::New => nanos_per_decode(payloads, &new, |event| Ok(Shipped::load(&event)?)),
    };
    case.measure(options, run_once).await?;
    case.print(options);
    Ok(())
}

/// Returns the mean decoding time. Each call gets an owned event, as in production; cloning is not measured.
fn nanos_per_decode(payloads: u32, event: &Envelope, decode: impl Fn(Envelope) -> Result<Shipped>) -> Result<f64> {
    const BATCH_SIZE: u32 = 100;
    let mut elapsed = Duration::ZERO;
    for _ in 0..payloads.div_ceil(BATCH_SIZE) {
        let events = vec![event.clone(); BATCH_SIZE as usize];
        let started = Instant::now();
        for event in events {
            black_box(decode(black_box(event))?);
        }
        elapsed += started.elapsed();
    }
    Ok(elapsed.as_secs_f64() * 1e9 / f64::from(payloads.next_multiple_of(BATCH_SIZE)))
}
