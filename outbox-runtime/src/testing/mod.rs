//! Utilities for testing applications and broker adapters.
//!
//! | To test | Use |
//! | --- | --- |
//! | The events that an aggregate emits | [`assert_emitted!`](crate::assert_emitted), with [`loaded`] or [`preview`] |
//! | Code that saves or appends on a `MockDatabase` | [`MockOutbox`] |
//! | A handler, by calling it | [`DeliveryBuilder`] |
//! | A whole service, with its timers, retries and sagas | [`TestService`] |
//! | The same under delays, other orders and faults | [`explore`], with [`should_fail`] in fakes |
//! | That a rebuild reproduces a projection's tables | The final checks of [`explore`] |
//! | The events that a relay publishes | `RecordingPublisher`, with the `relay` feature |
//! | The transitions of a saga | `SagaTest`, with the `sagas` feature |
//! | That handlers can read the events of their producers | [`Contracts`] |
//! | A broker adapter | [`conformance`] |
//!
//! [`EventMap`] draws a service, and [`reset()`] empties the library's tables between tests.

pub(crate) mod clock;
pub mod conformance;
mod contracts;
mod delivery;
mod emitted;
mod fakes;
mod local;
mod map;
mod mock;
#[cfg(feature = "relay")]
mod recording;
mod reset;
mod roots;
#[cfg(feature = "sagas")]
mod saga;
mod service;

pub use contracts::Contracts;
pub use delivery::DeliveryBuilder;
pub use emitted::Emitted;
pub use fakes::should_fail;
#[doc(hidden)]
pub use local::{LocalSource, LocalTransport, LocalTransportError};
pub use map::EventMap;
pub use mock::MockOutbox;
#[cfg(feature = "relay")]
pub use recording::RecordingPublisher;
pub use reset::reset;
pub use roots::{loaded, preview};
#[cfg(feature = "sagas")]
pub use saga::SagaTest;
pub use service::{
    database::database,
    error::TestError,
    exploration::{Exploration, explore},
    handle::{TestService, TestServiceBuilder},
    problem::{Problem, ProblemKind},
    transcript::{RecordedDelivery, Transcript},
};

#[doc(hidden)]
pub mod fault {
    //! Injects crashes, errors and delays at named points, for the library's own tests. Not part of the stable API.
    //!
    //! Faults are process-wide, so they affect other tests running in the same process. Use `cargo nextest`, which runs
    //! each test in its own process.

    pub use crate::fault::{Fault, FaultGuard, FaultPoint, arm};
}
