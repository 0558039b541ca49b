//! For tests of your own.
//!
//! | you test | with |
//! | --- | --- |
//! | what an aggregate emits | [`assert_emitted!`](crate::assert_emitted) |
//! | what reaches the broker | [`RecordingPublisher`] |
//! | retries, reminders, retention | [`advance_clock`] |
//! | a program that is ended at the worst moments | [`survives`], or [`fault`] by hand |
//! | an adapter for a broker | [`conformance`] |

mod clock;
pub mod conformance;
mod crash;
mod emitted;
mod recording;

pub use clock::advance_clock;
pub use crash::{CrashError, survives};
pub use emitted::Emitted;
pub use recording::RecordingPublisher;

pub mod fault {
    //! Named points at which a program can be ended, failed or delayed: one at each durable boundary.
    //!
    //! They are of this process. Tests that run as threads of one process share them: `cargo nextest` gives each a process of its own.

    pub use crate::fault::{Armed, Fault, FaultPoint, UnknownPoint, arm};
    #[doc(hidden)]
    pub use crate::{fault::Breakage, fault::break_promise};
}
