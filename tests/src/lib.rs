//! The code blocks of README and book, compiled and run as doctests.
#![cfg(all(doctest, feature = "brokers"))]

#[doc = include_str!("../../README.md")]
struct Readme;

#[doc = include_str!("../../book/src/promise.md")]
struct Promise;

#[doc = include_str!("../../book/src/requests.md")]
struct Requests;

#[doc = include_str!("../../book/src/holds.md")]
struct Holds;

#[doc = include_str!("../../book/src/calls.md")]
struct CallsPage;

#[doc = include_str!("../../book/src/order.md")]
struct OrderPage;

#[doc = include_str!("../../book/src/waking.md")]
struct Waking;

#[doc = include_str!("../../book/src/watching.md")]
struct WatchingPage;

#[doc = include_str!("../../book/src/retention.md")]
struct RetentionPage;

#[doc = include_str!("../../book/src/replay.md")]
struct ReplayPage;

#[doc = include_str!("../../book/src/changing.md")]
struct ChangingAnEvent;

#[doc = include_str!("../../book/src/brokers.md")]
struct Brokers;

#[doc = include_str!("../../book/src/kafka.md")]
struct KafkaPage;

#[doc = include_str!("../../book/src/nats.md")]
struct NatsPage;

#[doc = include_str!("../../book/src/rabbitmq.md")]
struct RabbitPage;

#[doc = include_str!("../../book/src/redis.md")]
struct RedisPage;

#[doc = include_str!("../../book/src/http.md")]
struct HttpPage;

#[doc = include_str!("../../book/src/crashes.md")]
struct Crashes;

#[doc = include_str!("../../book/src/testing.md")]
struct Testing;

#[doc = include_str!("../../book/src/why.md")]
struct WhyPage;

#[doc = include_str!("../../book/src/when-not.md")]
struct WhenNotPage;

#[doc = include_str!("../../book/src/others.md")]
struct OthersPage;

#[doc = include_str!("../../book/src/tutorial.md")]
struct TutorialPage;

#[doc = include_str!("../../book/src/program.md")]
struct ProgramPage;

#[doc = include_str!("../../book/src/production.md")]
struct ProductionPage;

#[doc = include_str!("../../book/src/upgrading.md")]
struct UpgradingPage;

#[doc = include_str!("../../book/src/migrating.md")]
struct MigratingPage;

#[doc = include_str!("../../book/src/scaling.md")]
struct ScalingPage;

#[doc = include_str!("../../book/src/performance.md")]
struct PerformancePage;

#[doc = include_str!("../../book/src/reference.md")]
struct ReferencePage;

#[doc = include_str!("../../book/src/tables.md")]
struct TablesPage;

#[doc = include_str!("../../book/src/errors.md")]
struct ErrorsPage;

#[doc = include_str!("../../book/src/glossary.md")]
struct GlossaryPage;

#[doc = include_str!("../../book/src/commands.md")]
struct CommandsPage;

#[doc = include_str!("../../book/src/runbooks.md")]
struct Runbooks;

#[doc = include_str!("../../book/src/runbooks-consumers.md")]
struct RunbooksOfConsumers;

#[doc = include_str!("../../book/src/roles.md")]
struct RolesPage;
