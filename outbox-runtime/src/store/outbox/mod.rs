//! The producer's tables.
//!
//! They are written here and in `store/cleanup`, `store/migrations` and `store/copy.rs`. `TestService` also writes them
//! through `store/stepping.rs`. Before you change a table, consider each of its writers below.
//! *Appends* include saves, fired timers, erasure markers and the SQL function `outbox_append`.
//!
//! - `outbox_events` is the log. Appends insert, erasures and the clearing of secrets update, and cleanup deletes.
//! - `outbox_pending` is the queue. Appends insert, as does leaving the Debezium mode. Relays flag and delete rows.
//!   Feed writers delete them, or mark them if a relay also publishes. Operators delete them when they retire a relay.
//! - `outbox_sequences` has the last number of each sequence. Appends, changes to timers and `admin::copy_sequence`
//!   write it.
//! - `outbox_timers` has the timers that have not fired, and the next occurrence of each recurring event. The
//!   application schedules and cancels them, and the timer task fires them. Erasures and operators also write it.
//! - `outbox_idempotency_keys` has stored responses. `transact_once` writes them, `retention/responses.rs` clears them
//!   after an erasure, and `admin::delete_expired_idempotency_keys` deletes them.
//! - `outbox_aggregates` has the declared aggregate types. `migrate` and the SQL function `outbox_declare_aggregate`
//!   write it.
//! - `outbox_local_types` has the event types that are withheld from brokers. `migrate` inserts them, as do services,
//!   relays and replays when they start. `admin::unstable::publish_event_type` deletes them.
//! - `outbox_lanes` has leases and fencing tokens. `migrate` inserts, and relays update. Changing `outbox_fanout` ends
//!   all leases.
//! - `outbox_relays` has the heartbeats that relays write.
//! - `outbox_owner` has the outbox's name, its destination and the broker's identity. Relays write it.
//!   `admin::unstable::reset_owner` and `admin::unstable::retire_relay` delete it.
//! - `outbox_fanout` has the setting that allows both the feed and a relay. A relay with `beside_feed` inserts it, and
//!   operators delete it.
//! - `outbox_holds` has the first parked event of a sequence. The lane's relay writes it. Repairs and erasures only
//!   update, and retiring the relay deletes.
//! - `outbox_repairs` has replacement payloads and skips. Operators write, and erasures update. A row is deleted with
//!   its event.
//! - `outbox_audit` has the history of repairs and erasures. Operators and erasures write it.
//! - `outbox_published` has late publications. Relays insert, and cleanup deletes.
//! - `outbox_expired` has the newest deleted event of each type. Cleanup writes it.
//! - `outbox_cleanup_leases` has the lease that cleanup takes, and the progress of the scan for secrets.
//! - `outbox_retentions` has the retentions of services without a relay. Each such service writes its own.
//! - `outbox_feed` has batches of event IDs. The database transport appends and trims. Replays, halted projections and
//!   a relay with `beside_feed` also append.
//! - `outbox_feed_starts` has the periods whose events were published without the feed. The first subscription and the
//!   first relay with `beside_feed` write it.
//! - `outbox_subscriptions` has the consumers of the database transport. The transport writes, and operators delete.
//!   Catch-ups and rebuilds write it to protect the log. A service with live streams and no consumer inserts one row.
//! - `outbox_subscribers` has heartbeats and cursors. The database transport writes it, and operators challenge quiet
//!   rows.
//! - `outbox_meta` has the revision, the lane count and the producer ID. `migrate` inserts, and operators update.
//!
//! Each index and column adds to the WAL of a save, and these are kept deliberately. The log needs its age index,
//! because event IDs come from the producers' clocks. The queue's primary key tells retention, holds and predecessor
//! checks whether an event is pending. The log has a second copy of the aggregate's type and ID, and Debezium maps both
//! copies to headers. Feed writers need their own index on the queue.

pub(crate) mod append;
pub(crate) mod by_id;
#[cfg(feature = "relay")]
pub(crate) mod completion;
pub(crate) mod cursors;
pub(crate) mod debezium;
#[cfg(feature = "admin")]
pub(crate) mod details;
pub(crate) mod erasure;
pub(crate) mod fanout;
pub(crate) mod feed;
pub(crate) mod feed_writer;
pub(crate) mod firing;
pub(crate) mod history;
#[cfg(feature = "relay")]
pub(crate) mod holds;
pub(crate) mod idempotency;
pub(crate) mod lane_hash;
#[cfg(feature = "relay")]
pub(crate) mod lanes;
mod lists;
pub(crate) mod local_types;
pub(crate) mod log;
pub(crate) mod names;
pub(crate) mod owner;
pub(crate) mod payloads;
#[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "only relays scan the queue"))]
pub(crate) mod pending;
pub(crate) mod producer;
pub(crate) mod recurring;
pub(crate) mod repair;
#[cfg(feature = "relay")]
pub(crate) mod replays;
pub(crate) mod route;
pub(crate) mod search;
pub(crate) mod secrets;
pub(crate) mod segments;
mod sequence_locks;
pub(crate) mod subscriptions;
pub(crate) mod tenants;
mod timer_writes;
pub(crate) mod timers;
