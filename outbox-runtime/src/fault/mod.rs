//! Fault injection for tests. Without the `testing` feature, all hooks are no-ops.
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported only with the `testing` feature"))]

#[cfg(test)]
pub(crate) mod mutation;
mod point;
#[cfg(feature = "testing")]
mod registry;

pub use point::FaultPoint;
#[cfg(feature = "testing")]
pub(crate) use registry::reach;
#[cfg(feature = "testing")]
pub use registry::{Fault, FaultGuard, arm};

#[cfg(not(feature = "testing"))]
pub(crate) fn reach(_: FaultPoint) -> std::future::Ready<Result<(), sea_orm::DbErr>> {
    std::future::ready(Ok(()))
}
