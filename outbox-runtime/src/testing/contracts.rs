//! Checks a service's handlers against the lock files of its producers.

use std::path::PathBuf;

use crate::{
    schema::{ContractCheck, LockError, Subscriber},
    service::ServiceBuilder,
    transport::StartFrom,
};

/// Checks that a service's handlers, effects and sagas can read what their producers send. Runs no queries.
///
/// The producers are the given [lock directories](Self::producer), the aggregates that are linked into the test, and
/// the sagas of the given services. The check reports:
///
/// - a type or version that has no producer, or a type that its producer has renamed,
/// - a version whose samples do not decode, and
/// - a field at any depth that the producer never sends, even if it is optional or has a default.
///
/// Built-in and `retired` events need no producer. A consumer may exclude past versions with `since`, unless it starts
/// from the beginning, as a projection does, without `skip_older_versions`.
///
/// Generated samples have arbitrary values, so an upcaster has to accept only one, and views and splits receive only
/// the producer's examples. For a manual [`EventSet`](trait@crate::EventSet), the listed types are decoded, but their
/// fields are not compared.
///
/// ```
/// use outbox_runtime::{ServiceBuilder, schema::LockError, testing::Contracts};
///
/// fn check(billing: &ServiceBuilder) -> Result<(), LockError> {
///     Contracts::new(billing).producer("../shop/schemas").foreign("com.stripe.charge.succeeded").check()
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use = "call `check`"]
#[doc(alias("contract test", "pact"))]
pub struct Contracts(ContractCheck);

impl Contracts {
    /// Creates a check of the consumers and projections of `service`.
    pub fn new(service: &ServiceBuilder) -> Self {
        Self(ContractCheck::default()).service(service)
    }

    /// Also checks `service`, and counts its sagas as producers.
    pub fn service(mut self, service: &ServiceBuilder) -> Self {
        for consumer in service.consumers() {
            let (config, readers) = consumer.outline();
            let mut readers = readers.to_vec();
            for saga in config.sagas() {
                readers.extend_from_slice(saga.readers());
                self.0.saga_events.extend_from_slice(saga.emitted_structs());
            }
            let needs_all_versions = config.start_from() == Some(StartFrom::Beginning) && !config.skips_older_versions;
            self.0.subscribers.push(Subscriber { name: consumer.name().to_owned(), readers, needs_all_versions });
        }
        self
    }

    /// Adds the [lock directory](crate::schema) of a producer or a contracts crate. A relative path starts at the
    /// working directory, which Cargo sets to the root of the tested package.
    ///
    /// The lock of a struct that a handler's own crate declares only to read it is ignored. A type that another service
    /// locks but none of its aggregates emits counts only if it has no other producer, because a saga may send it.
    pub fn producer(mut self, directory: impl Into<PathBuf>) -> Self {
        self.0.directories.push(directory.into());
        self
    }

    /// Declares a type whose producer has no lock files, such as a webhook or a SQL trigger.
    pub fn foreign(mut self, event_type: impl Into<String>) -> Self {
        self.0.foreign.insert(event_type.into());
        self
    }

    /// Allows handlers for a type, up to `version`, before its producer has it. Released versions are still checked.
    pub fn unreleased(mut self, event_type: impl Into<String>, version: u16) -> Self {
        self.0.unreleased.insert((event_type.into(), version));
        self
    }

    /// Skips one of the producer's versions, for example because none of its events remain.
    pub fn ignore_version(mut self, event_type: impl Into<String>, version: u16) -> Self {
        self.0.ignored_versions.insert((event_type.into(), version));
        self
    }

    /// Allows an optional field that the producer never sends. `path` uses JSON names, as in `lines[].note`.
    pub fn ignore_field(mut self, event_type: impl Into<String>, path: impl Into<String>) -> Self {
        self.0.ignored_fields.insert((event_type.into(), path.into()));
        self
    }

    /// Runs the check, which calls the application's deserializers and upcasters but no handlers.
    ///
    /// # Errors
    /// Returns the problems of all consumers, each with its remedy. Also fails if a directory is missing, has no lock
    /// files or cannot be read.
    pub fn check(&self) -> Result<(), LockError> {
        self.0.run()
    }
}
