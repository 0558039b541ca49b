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
//! | Retries, timers and retention | [`advance_clock`] |
//! | The transitions of a saga | [`SagaTest`] |
//! | A broker adapter | [`conformance`] |

mod clock;
pub mod conformance;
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
pub use delivery::DeliveryBuilder;
pub use emitted::Emitted;
pub use error::TestError;
#[doc(hidden)]
pub use local::{LocalBus, LocalBusError, LocalSource};
pub use mock::MockOutbox;
pub use pending::deliver_pending;
pub use rebuild::{check_rebuild, check_rebuild_with};
pub use recording::RecordingPublisher;
pub use roots::{loaded, preview};
pub use saga::SagaTest;

#[doc(hidden)]
pub mod fault {
    //! Injects crashes, errors and delays at named points, for the library's own tests. Not part of the stable API.
    //!
    //! Faults are process-wide, so they affect other tests running in the same process. Use `cargo nextest`, which runs
    //! each test in its own process.

    pub use crate::fault::{Fault, FaultGuard, FaultPoint, arm};
}
