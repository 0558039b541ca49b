//! Compiles and runs the Rust examples in the guide.
//!
//! `examples/readme` and `tests/scripts/tutorial` run those of the README and the tutorial.
#![cfg(all(doctest, feature = "brokers"))]

#[doc = include_str!("../../book/src/concepts.md")]
struct Concepts;

#[doc = include_str!("../../book/src/adding-to-an-existing-service.md")]
struct AddingToAnExistingService;

#[doc = include_str!("../../book/src/guarantees.md")]
struct Guarantees;

#[doc = include_str!("../../book/src/limits.md")]
struct Limits;

#[doc = include_str!("../../book/src/alternatives.md")]
struct Alternatives;

#[doc = include_str!("../../book/src/defining-events.md")]
struct DefiningEvents;

#[doc = include_str!("../../book/src/aggregates.md")]
struct Aggregates;

#[doc = include_str!("../../book/src/children.md")]
struct Children;

#[doc = include_str!("../../book/src/recipes.md")]
struct Recipes;

#[doc = include_str!("../../book/src/local-events.md")]
struct LocalEvents;

#[doc = include_str!("../../book/src/secrets.md")]
struct Secrets;

#[doc = include_str!("../../book/src/loco.md")]
struct Loco;

#[doc = include_str!("../../book/src/headers.md")]
struct Headers;

#[doc = include_str!("../../book/src/idempotent-requests.md")]
struct IdempotentRequests;

#[doc = include_str!("../../book/src/global-ordering.md")]
struct GlobalOrdering;

#[doc = include_str!("../../book/src/producing-from-sql.md")]
struct ProducingFromSql;

#[doc = include_str!("../../book/src/running-the-relay.md")]
struct RunningTheRelay;

#[doc = include_str!("../../book/src/deployment.md")]
struct Deployment;

#[doc = include_str!("../../book/src/debezium.md")]
struct Debezium;

#[doc = include_str!("../../book/src/writing-consumers.md")]
struct WritingConsumers;

#[doc = include_str!("../../book/src/recovering.md")]
struct Recovering;

#[doc = include_str!("../../book/src/changing-consumers.md")]
struct ChangingConsumers;

#[doc = include_str!("../../book/src/projections.md")]
struct Projections;

#[doc = include_str!("../../book/src/erasing-personal-data.md")]
struct ErasingPersonalData;

#[doc = include_str!("../../book/src/fixing-a-read-model.md")]
struct FixingAReadModel;

#[doc = include_str!("../../book/src/search-index.md")]
struct SearchIndex;

#[doc = include_str!("../../book/src/sending-email.md")]
struct SendingEmail;

#[doc = include_str!("../../book/src/sending-webhooks.md")]
struct SendingWebhooks;

#[doc = include_str!("../../book/src/receiving-webhooks.md")]
struct ReceivingWebhooks;

#[doc = include_str!("../../book/src/external-effects.md")]
struct ExternalEffects;

#[doc = include_str!("../../book/src/foreign-events.md")]
struct ForeignEvents;

#[doc = include_str!("../../book/src/versioning-and-upcasters.md")]
struct VersioningAndUpcasters;

#[doc = include_str!("../../book/src/sharing-events-between-teams.md")]
struct SharingEventsBetweenTeams;

#[doc = include_str!("../../book/src/retries-and-dead-letters.md")]
struct RetriesAndDeadLetters;

#[doc = include_str!("../../book/src/timers.md")]
struct Timers;

#[doc = include_str!("../../book/src/sagas.md")]
struct Sagas;

#[doc = include_str!("../../book/src/database-transport.md")]
struct DatabaseTransport;

#[doc = include_str!("../../book/src/brokers.md")]
struct Brokers;

#[doc = include_str!("../../book/src/changing-brokers.md")]
struct ChangingBrokers;

#[doc = include_str!("../../book/src/kafka.md")]
struct Kafka;

#[doc = include_str!("../../book/src/nats.md")]
struct Nats;

#[doc = include_str!("../../book/src/rabbitmq.md")]
struct Rabbitmq;

#[doc = include_str!("../../book/src/redis.md")]
struct Redis;

#[doc = include_str!("../../book/src/webhooks.md")]
struct Webhooks;

#[doc = include_str!("../../book/src/graceful-shutdown.md")]
struct GracefulShutdown;

#[doc = include_str!("../../book/src/testing.md")]
struct Testing;

#[doc = include_str!("../../book/src/testing-tools.md")]
struct TestingTools;

#[doc = include_str!("../../book/src/operations.md")]
struct Operations;

#[doc = include_str!("../../book/src/monitoring.md")]
struct Monitoring;

#[doc = include_str!("../../book/src/dashboard.md")]
struct Dashboard;

#[doc = include_str!("../../book/src/command-line.md")]
struct CommandLine;

#[doc = include_str!("../../book/src/runbooks.md")]
struct Runbooks;

#[doc = include_str!("../../book/src/scaling.md")]
struct Scaling;

#[doc = include_str!("../../book/src/sizing.md")]
struct Sizing;

#[doc = include_str!("../../book/src/staging.md")]
struct Staging;

#[doc = include_str!("../../book/src/existing-rows.md")]
struct ExistingRows;

#[doc = include_str!("../../book/src/shards.md")]
struct Shards;

#[doc = include_str!("../../book/src/performance.md")]
struct Performance;

#[doc = include_str!("../../book/src/retention.md")]
struct Retention;

#[doc = include_str!("../../book/src/replay.md")]
struct Replay;

#[doc = include_str!("../../book/src/verifying-consumers.md")]
struct VerifyingConsumers;

#[doc = include_str!("../../book/src/database-privileges.md")]
struct DatabasePrivileges;

#[doc = include_str!("../../book/src/upgrading.md")]
struct Upgrading;

#[doc = include_str!("../../book/src/migrating-from-another-outbox.md")]
struct MigratingFromAnotherOutbox;

#[doc = include_str!("../../book/src/reference.md")]
struct Reference;

#[doc = include_str!("../../book/src/tables.md")]
struct Tables;

#[doc = include_str!("../../book/src/errors.md")]
struct Errors;

#[doc = include_str!("../../book/src/glossary.md")]
struct Glossary;

#[doc = include_str!("../../book/src/live-updates.md")]
struct LiveUpdates;

#[doc = include_str!("../../book/src/audit-trail.md")]
struct AuditTrail;
