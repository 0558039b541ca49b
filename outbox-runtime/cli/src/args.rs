//! The list of commands, and the global arguments. The arguments of a command are in its module.
//!
//! The doc comments on commands and fields are their help text.

use std::{fmt, path::PathBuf, time::Duration};

use clap::{Parser, Subcommand};
use outbox_runtime::{
    admin::unstable::parse_duration,
    relay::DEFAULT_LANES,
    transport::{BoxPublisher, Publisher},
};

#[cfg(feature = "dashboard")]
use super::dashboard::DashboardArgs;
#[cfg(feature = "schema-lock")]
use super::schema::LockCommand;
use super::{
    asyncapi::AsyncApiArgs,
    cleanup::CleanupArgs,
    consumers::ConsumersCommand,
    databases::split_urls,
    debezium::DebeziumCommand,
    erase::{EraseArgs, ErasuresArgs},
    events::EventsCommand,
    jobs::JobsCommand,
    migrate::{Part, SqlDialect},
    options::{LogFormat, ModeArgs, RepairArgs, configure_ids, example, ignored_yes},
    parked::ParkedCommand,
    relay::RelayArgs,
    replay::ReplayArgs,
    retire::RetireCommand,
    saga::SagaCommand,
    subscriptions::SubscriptionsCommand,
    timers::TimersCommand,
    verify::VerifyArgs,
};

const EXIT_CODES: &str = "\
Exit codes:
  0  Success
  1  The command failed or a replay was stopped; any partial changes are reported
  2  Invalid arguments
  3  `doctor`, `verify`, `events check` or `schema check` found a problem
  4  Not confirmed; nothing was changed
  5  `verify` has no verdict yet, or `erasures` reports an unfinished erasure";

/// The parsed arguments of the `outbox` command.
///
/// Embed it as a subcommand to give it access to your application's event types:
///
/// ```
/// use outbox_cli::clap::{self, Parser, Subcommand};
///
/// #[derive(Parser)]
/// struct Service {
///     #[command(subcommand)]
///     command: Command,
/// }
///
/// #[derive(Subcommand)]
/// enum Command {
///     /// Start the server
///     Serve,
///     /// Inspect and repair the outbox
///     Outbox(outbox_cli::Cli),
/// }
///
/// async fn run(service: Service) -> std::process::ExitCode {
///     match service.command {
///         Command::Serve => std::process::ExitCode::SUCCESS,
///         Command::Outbox(cli) => outbox_cli::run(cli).await,
///     }
/// }
/// # let parsed = Service::try_parse_from(["service", "outbox", "status", "--database-url", "sqlite::memory:"]);
/// # assert!(parsed.is_ok());
/// ```
#[derive(Parser)]
#[command(
    name = "outbox",
    version,
    about = "Inspect, repair and maintain a transactional outbox",
    long_about = None,
    after_help = EXIT_CODES,
    max_term_width = 100,
    mut_subcommands = configure_ids
)]
pub struct Cli {
    /// Database URL: postgres://…, mysql://… or sqlite://…; can be repeated for relay, status, doctor, verify and
    /// dashboard
    #[arg(long, env = "DATABASE_URL", hide_env_values = true, value_name = "URL", global = true, display_order = 100)]
    database_url: Vec<String>,
    /// Print JSON instead of text
    #[arg(long, global = true, display_order = 101)]
    pub(super) json: bool,
    /// Format of logs and errors on standard error
    #[arg(long, env = "OUTBOX_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    #[arg(global = true, display_order = 102)]
    pub(super) log_format: LogFormat,
    #[command(subcommand)]
    pub(super) command: Command,
    #[arg(skip)]
    pub(super) publishers: Vec<(String, BoxPublisher)>,
}

impl Cli {
    /// Registers a publisher that `relay --to` and `replay --to` can select by `name`.
    ///
    /// ```
    /// use outbox_cli::{Cli, clap::Parser as _};
    /// use outbox_runtime::transport::Publisher;
    ///
    /// // Enables `outbox replay --to crm`.
    /// fn cli(crm: impl Publisher) -> Cli {
    ///     Cli::parse().publisher("crm", crm)
    /// }
    /// ```
    pub fn publisher(mut self, name: impl Into<String>, publisher: impl Publisher) -> Self {
        self.publishers.push((name.into(), publisher.boxed()));
        self
    }

    /// Returns the database URLs. An empty value, as from `DATABASE_URL=`, counts as unset.
    pub(super) fn database_urls(&self) -> Vec<&str> {
        split_urls(&self.database_url)
    }
}

impl fmt::Debug for Cli {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the database URL and the publishers, which may contain credentials.
        f.debug_struct("Cli").field("command", &self.command).finish_non_exhaustive()
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    #[command(flatten)]
    Database(DatabaseCommand),
    /// Check, inspect and export locked event schemas
    #[command(subcommand)]
    Schema(SchemaCommand),
    /// Print a shell completion script
    #[command(after_help = example("completions bash"))]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    #[command(after_help = example("man target/man"))]
    Man {
        /// Output directory
        directory: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum DatabaseCommand {
    /// Create or upgrade the tables
    #[command(after_help = example("migrate --database-url postgres://owner@db/shop"))]
    #[command(arg = ignored_yes())]
    Migrate {
        /// Tables to migrate
        #[arg(long, value_enum, default_value_t = Part::Both)]
        part: Part,
        /// PostgreSQL schema of the tables; created if missing, and must be in the search path
        #[arg(long, value_name = "NAME")]
        schema: Option<String>,
        /// Number of lanes; cannot be changed after the tables are created
        #[arg(long, default_value_t = DEFAULT_LANES)]
        lanes: u16,
        /// Print the SQL that creates the tables, without connecting to a database
        #[arg(long, value_enum, value_name = "DIALECT", conflicts_with = "dry_run")]
        sql: Option<SqlDialect>,
        /// With --sql, print the upgrade from this format instead
        #[arg(long, value_name = "FORMAT", requires = "sql", conflicts_with = "lanes")]
        from: Option<u16>,
        #[command(flatten)]
        mode: ModeArgs,
    },
    /// Show or set the ID that identifies this outbox to consumers
    #[command(after_help = example("producer-id --set ordering"))]
    ProducerId {
        /// New ID; existing sequences keep theirs
        #[arg(long, value_name = "ID")]
        set: Option<String>,
    },
    /// Let the next relay take over the outbox, for example to switch brokers
    #[command(after_help = example(r#"reset-owner --reason "switching to Kafka""#))]
    ResetOwner(RepairArgs),
    /// Stop withholding a local event type from brokers
    #[command(after_help = example(r#"publish-type order.noted --reason "finance needs it""#))]
    PublishType {
        /// Event type, which no running release may declare with `local`
        event_type: String,
        #[command(flatten)]
        repair: RepairArgs,
    },
    /// Mark a restored database as a copy, so that it does not repeat external calls
    #[command(after_help = example("mark-copy --reason staging"))]
    MarkCopy {
        /// Remove the mark, so that unfinished work makes its external calls
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        repair: RepairArgs,
    },
    /// Publish events to a broker until SIGTERM or Ctrl-C
    #[command(after_help = example("relay --to nats://localhost:4222 --retention 30d"))]
    Relay(Box<RelayArgs>),
    /// Publish events with Debezium instead of a relay
    #[command(subcommand)]
    Debezium(DebeziumCommand),
    /// Show the backlog, relays, subscriptions and parked events
    #[command(after_help = example("status --database-url postgres://operator@db/shop"))]
    Status,
    /// Refresh the status periodically and show how fast the backlog changes
    #[command(after_help = example("top --interval 5s"))]
    Top {
        /// Refresh interval, such as 5s
        #[arg(long, default_value = "2s", value_parser = parse_duration)]
        interval: Duration,
        /// Exit after this many refreshes instead of running until Ctrl-C
        #[arg(long)]
        count: Option<u32>,
    },
    /// Inspect the event log
    #[command(subcommand)]
    Events(EventsCommand),
    /// List, run and remove jobs
    #[command(subcommand)]
    Jobs(JobsCommand),
    /// List, cancel and fire timers
    #[command(subcommand)]
    Timers(TimersCommand),
    /// Inspect and repair events that could not be published or consumed
    #[command(subcommand)]
    Parked(ParkedCommand),
    /// Inspect and control consumers
    #[command(subcommand)]
    Consumers(ConsumersCommand),
    /// Inspect and repair sagas
    #[command(subcommand)]
    Saga(SagaCommand),
    /// Manage the subscriptions of the database transport
    #[command(subcommand)]
    Subscriptions(SubscriptionsCommand),
    /// Retire the relay or the feed of an outbox that has both
    #[command(subcommand)]
    Retire(RetireCommand),
    /// Publish logged events again
    #[command(after_help = example(
        "replay --to nats://localhost:4222 --consumer billing --from 2026-01-31T12:00:00Z"
    ))]
    Replay(Box<ReplayArgs>),
    /// Check that a consumer has applied every published event, and recover lost ones
    #[command(after_help = example("verify --consumer billing"))]
    Verify(Box<VerifyArgs>),
    /// Delete old published events from the log
    #[command(after_help = example("cleanup --older-than 30d --dry-run"))]
    Cleanup(CleanupArgs),
    /// Permanently clear the sensitive fields of an aggregate's events
    ///
    /// Requires the event types, so embed the command line in the service that defines them.
    #[command(after_help = example(r#"erase customer 42 --reason "erasure request""#))]
    Erase(Box<EraseArgs>),
    /// List the erased aggregates, or report on one
    #[command(after_help = example("erasures customer 42"))]
    Erasures(Box<ErasuresArgs>),
    /// Serve a web dashboard on this machine until Ctrl-C
    #[cfg(feature = "dashboard")]
    #[command(after_help = example("dashboard --allow-repairs --actor ada"))]
    Dashboard(DashboardArgs),
    /// Diagnose problems with the database, relays and consumers
    #[command(after_help = example("doctor --database-url postgres://operator@db/shop"))]
    Doctor,
}

#[derive(Debug, Subcommand)]
pub(super) enum SchemaCommand {
    #[cfg(feature = "schema-lock")]
    #[command(flatten)]
    Lock(LockCommand),
    /// Print an AsyncAPI 3 document that describes every locked event version
    #[command(after_help = example(r#"schema asyncapi --title "Shop events" --address shop.events"#))]
    Asyncapi(AsyncApiArgs),
}
