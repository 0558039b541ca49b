//! Utilities for testing applications and broker adapters.
//!
//! | To test | Use |
//! | --- | --- |
//! | The events that an aggregate emits | [`assert_emitted!`](crate::assert_emitted), with [`loaded`] or [`preview`] |
//! | Code that saves or appends on a `MockDatabase` | [`MockOutbox`] |
//! | A handler, by calling it | [`DeliveryBuilder`] |
//! | The effect of a request on consumers | [`deliver_pending`] |
//! | That a rebuild reproduces a projection's tables | [`check_rebuild`] |
//! | The events that a relay publishes | [`RecordingPublisher`] |
//! | Relays and consumers that are connected in memory | [`LocalBus`] |
//! | Retries, timers and retention | [`advance_clock`] |
//! | The transitions of a saga | [`SagaTest`] |
//! | Crash recovery | [`crash_test`], or [`fault`] for individual faults |
//! | A broker adapter | [`conformance`] |

mod clock;
pub mod conformance;
mod crash;
mod delivery;
mod emitted;
mod error;
mod local;
mod mock;
mod pending;
mod rebuild;
mod recording;
mod roots;
mod saga;

pub use clock::advance_clock;
pub use crash::{CrashError, crash_test};
pub use delivery::DeliveryBuilder;
pub use emitted::Emitted;
pub use error::TestError;
pub use local::{LocalBus, LocalBusError, LocalSource};
pub use mock::MockOutbox;
pub use pending::deliver_pending;
pub use rebuild::check_rebuild;
pub use recording::RecordingPublisher;
pub use roots::{loaded, preview};
pub use saga::SagaTest;

pub mod fault {
    //! Injects crashes, errors and delays at named points in the library.
    //!
    //! Faults are process-wide, so they affect other tests running in the same process. Use `cargo nextest`, which runs
    //! each test in its own process.

    #[doc(hidden)]
    pub use crate::fault::ParseFaultPointError;
    pub use crate::fault::{Fault, FaultGuard, FaultPoint, arm};
}
