//! Applies events to the consumer's database, once and in order per aggregate.
//!
//! A delivery runs in one transaction that locks the aggregate's position, records the event as processed and calls
//! the handlers. An event that cannot be applied yet is *parked*: its envelope is stored for a later retry. In both
//! cases the delivery is acknowledged only after the commit.
//!
//! A [`Projection`] derives tables from events, and can do so again. A [`Consumer`] acts on each event once, and can
//! emit events or call other systems through [`effects`].

// Each module imports only modules that are listed before it:
//
// | Modules | Responsibility |
// | --- | --- |
// | `error`, `types`, `status`, `retention`, `config`, `memory` | Data, counters and settings |
// | `suspects`, `gate` | Which events may have caused a crash, and the lock that runs them alone |
// | `saga`, `instance` | The I/O of sagas, and the handles that the other modules share |
// | `retry`, `timeout`, `watchdog` | Error classification, backoff and timeouts |
// | `ordering`, `batching` | Whether to apply or park an event, and the limits of a batch, without I/O |
// | `effects`, `key`, `delivery`, `handler` | The interface to application code |
// | `erasure` | Omitting rejected events, and clearing late writes |
// | `inbox` | The statements before and after a handler call |
// | `processor` | A delivery from top to bottom |
// | `crashes` | Isolating and quarantining an event that kills its process |
// | `scheduler`, `permits`, `throttle`, `poller`, `reader`, `share` | Which work runs next |
// | `lag`, `heartbeat` | What an instance reports about itself |
// | `runner` | The loop that processes one source |
// | `startup`, `logs`, `history`, `catch_up` | Registering, and reading earlier events |
// | `stop`, `progress` | Retrying the event at which a projection has stopped, and recording how far it has come |
// | `lifecycle` | Whether to wait, read the logs or run live |
// | `rebuild`, `direct`, `control`, `builder` | Entry points |

mod batching;
mod builder;
mod catch_up;
mod config;
mod control;
mod crashes;
mod delivery;
#[cfg(feature = "testing")]
mod direct;
pub mod effects;
mod erasure;
mod error;
mod expiry;
mod gate;
mod handler;
mod heartbeat;
mod history;
mod inbox;
mod instance;
mod key;
mod lag;
mod lifecycle;
mod logs;
mod memory;
mod ordering;
mod permits;
mod poller;
mod processor;
mod progress;
mod reader;
mod rebuild;
mod retention;
mod retry;
mod runner;
mod saga;
mod scheduler;
mod settings;
mod share;
mod startup;
mod status;
mod stop;
mod suspects;
mod throttle;
mod timeout;
mod types;
mod unhandled;
mod watchdog;

pub use builder::{Consumer, ConsumerBuilder, Projection, ProjectionBuilder};
pub use config::OrderPolicy;
pub(crate) use control::{ConsumerControl, ConsumerTask};
pub use delivery::Delivery;
pub use error::{ConsumerError, HandlerError, permanent, safe, unavailable, unavailable_for};
pub use handler::{BatchHandler, Handled, Handler, Next};
pub use key::{FromAggregateId, KeyError};
pub use rebuild::{Omission, RebuildError, RebuildReport};
pub use settings::ConsumerSettings;
pub use status::ConsumerStatus;
#[cfg(feature = "testing")]
pub(crate) use types::Halt;
