//! Command-line arguments. The doc comments on commands and fields are their help text.

use std::{fmt, net::SocketAddr, path::PathBuf, time::Duration};

use chrono::{DateTime, Utc};
use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum, builder::NonEmptyStringValueParser};
use outbox_runtime::{
    admin::{
        repair::{Audit, Reason, RepairFilter, Target},
        unstable::parse_duration,
    },
    relay::DEFAULT_LANES,
    retention::Retention,
    transport::{BoxPublisher, Publisher, StartFrom},
};
use uuid::Uuid;

use super::databases::{DEFAULT_CONNECTIONS, split_urls};

const EXIT_CODES: &str = "\
Exit codes:
  0  Success
  1  The command failed; any partial changes are reported
  2  Invalid arguments
  3  `doctor`, `verify`, `events check` or `schema check` found a problem
  4  Not confirmed; nothing was changed
  5  `verify` has no verdict yet, or `erasures` reports an unfinished erasure";

/// Formats the example that ends a command's help.
fn example(arguments: &str) -> String {
    format!("Example:\n  outbox {arguments}")
}

/// Defines `--yes` for a command that never prompts, because scripts pass it to every repair.
fn ignored_yes() -> clap::Arg {
    let help = "Has no effect, because this command does not prompt";
    clap::Arg::new("yes").long("yes").short('y').action(clap::ArgAction::SetTrue).help(help).display_order(99)
}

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
    max_term_width = 100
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LogFormat {
    Text,
    Json,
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

#[derive(Clone, Debug, Args)]
pub(super) struct EraseArgs {
    /// Aggregate type, or the name of a saga
    #[arg(required_unless_present = "from")]
    pub(super) aggregate_type: Option<String>,
    /// Aggregate ID, as shown by `events list`
    #[arg(required_unless_present = "from")]
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate, if its events were saved inside `with_tenant`
    #[arg(long, conflicts_with = "from")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, conflicts_with_all = ["from", "tenant", "partial"])]
    pub(super) no_tenant: bool,
    /// Erase the events of --tenant, and keep those of the same ID that have no tenant
    #[arg(long, conflicts_with = "from")]
    pub(super) partial: bool,
    /// Erase an ID and notify consumers even if the outbox has never seen it
    #[arg(long)]
    pub(super) force: bool,
    /// Repeat the erasures that `erasures --json` has written to this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["aggregate_type", "aggregate_id"])]
    pub(super) from: Option<PathBuf>,
    #[command(flatten)]
    pub(super) repair: RepairArgs,
}

#[derive(derive_more::Debug, Args)]
pub(super) struct ErasuresArgs {
    /// Aggregate type, or the name of a saga
    #[arg(requires = "aggregate_id")]
    pub(super) aggregate_type: Option<String>,
    /// Aggregate ID
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate
    #[arg(long, requires = "aggregate_id")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, requires = "aggregate_id", conflicts_with = "tenant")]
    pub(super) no_tenant: bool,
    /// Database URL of consumers; can be repeated, and defaults to the producer's database
    #[arg(long = "inbox", value_name = "URL", requires = "aggregate_id")]
    #[debug(skip)]
    pub(super) inboxes: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct CleanupArgs {
    /// Minimum time since an event was recorded, such as 30d (`m` is minutes, `M` is months)
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    pub(super) older_than: Duration,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Tables for producers and relays
    Outbox,
    /// Tables for consumers
    Inbox,
    /// Outbox and inbox tables
    Both,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum SqlDialect {
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ModeArgs {
    /// Show the planned changes without making them
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[cfg(feature = "dashboard")]
#[derive(Debug, Args)]
pub(super) struct DashboardArgs {
    /// Port on 127.0.0.1; 0 selects a free one
    #[arg(long, default_value_t = 9465)]
    pub(super) port: u16,
    /// Allow retrying, skipping and replacing events, repairing sagas and removing subscriptions
    #[arg(long, requires = "actor")]
    pub(super) allow_repairs: bool,
    /// Allow viewing full payloads and error messages, which replacing a payload requires
    #[arg(long)]
    pub(super) allow_reveal: bool,
    /// Name to record in the audit log
    #[arg(long, env = "USER", hide_env_values = true)]
    pub(super) actor: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum DebeziumCommand {
    /// Stop queueing events for relays, and create the connector's publication
    #[command(after_help = example("debezium enable --slot shop_outbox"))]
    Enable {
        /// Name of the connector's replication slot and publication; must be unique on the server
        #[arg(long, value_name = "NAME", default_value = "outbox_debezium")]
        slot: String,
    },
    /// Print the connector's configuration as JSON, without the host and credentials
    #[command(after_help = example("debezium config --topic shop.events"))]
    Config {
        /// Kafka topic for the events
        #[arg(long, value_name = "NAME", default_value = "outbox", value_parser = parse_destination)]
        topic: String,
    },
    /// Return publishing to relays, which publish every event in the log again
    #[command(after_help = example("debezium disable"))]
    Disable {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum EventsCommand {
    /// List events, newest first by default
    #[command(after_help = example("events list --aggregate-type order --aggregate-id 42"))]
    List {
        /// Filter by aggregate type
        #[arg(long, value_name = "NAME")]
        aggregate_type: Option<String>,
        /// Filter by aggregate ID; a tenant's aggregate also requires --tenant
        #[arg(long, value_name = "ID")]
        aggregate_id: Option<String>,
        /// Filter by tenant; may read the whole log without --aggregate-id
        #[arg(long)]
        tenant: Option<String>,
        /// Select the aggregate without a tenant, although its type now requires one
        #[arg(long, requires = "aggregate_id", conflicts_with = "tenant")]
        no_tenant: bool,
        /// Filter by event type
        #[arg(long, value_name = "TYPE")]
        event_type: Option<String>,
        /// Filter by correlation ID; may read the whole log
        #[arg(long, value_name = "ID")]
        correlation_id: Option<String>,
        /// List the events that handlers of this event have emitted; may read the whole log
        #[arg(long, value_name = "EVENT_ID")]
        caused_by: Option<Uuid>,
        /// List only unpublished events, oldest first
        #[arg(long)]
        unpublished: bool,
        /// Filter by state; implies --unpublished
        #[arg(long, value_enum)]
        state: Option<UnpublishedState>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show an event's state, headers and payload
    #[command(after_help = example(r#"events show "$EVENT_ID" --schemas schemas"#))]
    Show {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        display: DisplayArgs,
    },
    /// Check that this program can decode every logged event, timer and parked event
    #[command(after_help = example("events check --ignore order.placed@1"))]
    Check {
        /// Omit an event type, or one version of it, from the result; can be repeated
        #[arg(long, value_name = "TYPE[@VERSION]")]
        ignore: Vec<String>,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(super) enum TimersCommand {
    /// List the next timers to fire
    #[command(after_help = example("timers list --aggregate-id 42"))]
    List {
        /// Only the timers of aggregates with this ID
        #[arg(long, value_name = "ID")]
        aggregate_id: Option<String>,
        /// Only the timers of this tenant
        #[arg(long)]
        tenant: Option<String>,
        /// Maximum number of timers to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
        /// Show errors that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// Cancel a timer, so that its event is never appended
    #[command(after_help = example(r#"timers cancel "$TIMER_ID" --reason "paid by phone""#))]
    Cancel {
        /// ID of the timer
        timer_id: Uuid,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Make a timer due now
    #[command(after_help = example(r#"timers fire "$TIMER_ID" --reason "trial ended early""#))]
    Fire {
        /// ID of the timer
        timer_id: Uuid,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Fire due timers until Ctrl-C or SIGTERM; needed if no relay or service fires them
    #[command(after_help = example("timers run"))]
    Run,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum UnpublishedState {
    /// Ready to be published
    Pending,
    /// Parked behind an earlier event of its aggregate
    Parked,
    /// Failed and will be retried
    Retrying,
    /// Needs a repair
    Quarantined,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct PageArgs {
    /// Maximum number of events to list
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) limit: u32,
    /// Start after this event, the last one of the previous page
    #[arg(long, value_name = "EVENT_ID")]
    pub(super) after: Option<Uuid>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct DisplayArgs {
    /// Show redacted fields, the values of unknown event types, and errors that may quote them
    #[arg(long)]
    pub(super) reveal: bool,
    /// Show the fields that the lock files in this directory do not mark as sensitive
    #[arg(long, value_name = "DIR")]
    pub(super) schemas: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct TargetArgs {
    /// Operate on this consumer's parked events instead of the outbox
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RepairArgs {
    /// Reason to record in the audit log
    #[arg(long)]
    reason: String,
    /// Name to record in the audit log
    #[arg(long, env = "USER", hide_env_values = true)]
    actor: String,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

impl RepairArgs {
    pub(super) fn audit(&self) -> Audit<'_> {
        Audit::new(&self.actor, &self.reason)
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct FilterArgs {
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Filter by tenant; omits the events of shared sequences
    #[arg(long)]
    tenant: Option<String>,
    /// Filter by event type
    #[arg(long, value_name = "TYPE")]
    event_type: Option<String>,
    /// Filter by why the events are parked; a repair of a consumer's events defaults to `quarantined`
    #[arg(long, value_parser = parse_cause)]
    cause: Option<Reason>,
    /// Filter by a part of the error message
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Filter by an error group that `parked groups` has listed
    #[arg(long, value_name = "GROUP")]
    error_group: Option<String>,
}

impl FilterArgs {
    pub(super) fn filter(&self) -> RepairFilter<'_> {
        let mut filter = RepairFilter::default();
        filter.aggregate_type = self.aggregate_type.as_deref();
        filter.tenant = self.tenant.as_deref();
        filter.event_type = self.event_type.as_deref();
        filter.reason = self.cause.as_ref();
        filter.error = self.error.as_deref();
        filter.error_group = self.error_group.as_deref();
        filter
    }
}

const BULK_OPTIONS: [&str; 7] = ["all", "aggregate_type", "tenant", "event_type", "cause", "error", "error_group"];

fn parse_cause(text: &str) -> Result<Reason, String> {
    let reason = Reason::from_stored(&text.replace([' ', '-'], "_"));
    if Reason::ALL.contains(&reason) {
        return Ok(reason);
    }
    Err(format!("expected one of: {}", Reason::ALL.iter().map(Reason::as_str).collect::<Vec<_>>().join(", ")))
}

fn parse_start(text: &str) -> Result<StartFrom, &'static str> {
    match (text, text.parse()) {
        ("beginning", _) => Ok(StartFrom::Beginning),
        ("now", _) => Ok(StartFrom::Now),
        (_, Ok(time)) => Ok(StartFrom::At(time)),
        _ => Err("expected `beginning`, `now` or a time such as 2026-01-31T12:00:00Z"),
    }
}

#[derive(derive_more::Debug, Subcommand)]
pub(super) enum ConsumersCommand {
    /// List consumers and projections with their state, progress, lag and last error
    #[command(after_help = example("consumers list"))]
    List,
    /// Show a consumer's latest failed attempts at an event, even after a successful retry
    #[command(after_help = example(r#"consumers attempts billing "$EVENT_ID""#))]
    Attempts {
        /// Name of the consumer
        name: String,
        /// ID of the event
        event_id: Uuid,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// List the documents that an index has failed to send
    #[command(after_help = example("consumers documents search --reveal"))]
    Documents {
        /// Name of the index
        name: String,
        /// Maximum number of documents to list, starting with the most attempts
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
        /// Show error messages, which may quote the documents
        #[arg(long)]
        reveal: bool,
    },
    /// Stop a consumer from processing events, even after a restart
    #[command(after_help = example(r#"consumers pause billing --reason "provider maintenance""#))]
    Pause(ConsumerArgs),
    /// End a consumer's pause
    #[command(after_help = example(r#"consumers resume billing --reason "maintenance ended""#))]
    Resume(ConsumerArgs),
    /// Give a waiting consumer its start
    #[command(after_help = example(r#"consumers start billing --from now --reason "older orders are billed""#))]
    Start {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// `beginning`, `now` or a time such as 2026-01-31T12:00:00Z; earlier events are never processed
        #[arg(long, value_name = "START", value_parser = parse_start)]
        from: StartFrom,
    },
    /// Stop parking the events of a type whose handler was removed
    #[command(after_help = example(r#"consumers drop-type billing order.viewed --reason "handler removed""#))]
    DropType {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Event type, such as order.placed
        event_type: String,
    },
    /// Make a running instance clear a projection and apply its events again
    #[command(after_help = example(r#"consumers rebuild revenue --reason "release rolled back""#))]
    Rebuild {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Rebuild although the logs lack events, which permanently deletes the data that came from them
        #[arg(long)]
        accept_partial_history: bool,
        /// Apply skipped and replaced events in their original form, also in later rebuilds
        #[arg(long)]
        forget_repairs: bool,
        /// Return once the request is stored
        #[arg(long)]
        no_wait: bool,
    },
    /// Give a projection's tables to its running version without a rebuild
    #[command(after_help = example(r#"consumers keep-tables revenue --reason "old events have expired""#))]
    KeepTables(ConsumerArgs),
    /// Make an index send the documents of all rows again
    #[command(after_help = example(r#"consumers fill search --reason "documents have a new field""#))]
    Fill(ConsumerArgs),
    /// Remove a stopped consumer and its subscription to the database transport
    #[command(after_help = example(r#"consumers remove billing --reason "service retired""#))]
    Remove {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Also delete its inbox, so that a later consumer of this name is new (always done for an external index)
        #[arg(long)]
        delete_inbox: bool,
    },
    /// Lower a consumer's positions after a producer has lost commits
    #[command(after_help = example(r#"consumers reset-positions billing --reason "producer restored" --dry-run"#))]
    ResetPositions {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Database URL of a producer, not of a replica; can be repeated, and defaults to the consumer's database
        #[arg(long = "outbox", value_name = "URL")]
        #[debug(skip)]
        outboxes: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct ConsumerArgs {
    /// Name of the consumer
    pub(super) name: String,
    #[command(flatten)]
    pub(super) args: RepairArgs,
}

#[derive(Debug, Subcommand)]
pub(super) enum ParkedCommand {
    /// Count parked events by cause, type and error
    #[command(after_help = example("parked groups --consumer billing"))]
    Groups {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        filter: FilterArgs,
        /// Maximum number of groups to list, largest first
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// List the outbox's quarantined events, or a consumer's parked events
    #[command(after_help = example("parked list --consumer billing --event-type order.placed"))]
    List {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        page: PageArgs,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// Show an event's error and payload
    #[command(after_help = example(r#"parked show "$EVENT_ID" --consumer billing"#))]
    Show {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        display: DisplayArgs,
    },
    /// Retry one event, or all quarantined events
    #[command(after_help = example("parked retry --all --consumer billing --error timeout"))]
    #[command(arg = ignored_yes())]
    Retry {
        /// ID of the event
        #[arg(required_unless_present = "all", conflicts_with_all = BULK_OPTIONS)]
        event_id: Option<Uuid>,
        /// Retry all events that match the filters, preserving the order within each aggregate
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        filter: FilterArgs,
        /// Reason to record in the audit log
        #[arg(long, default_value = "retried from the command line")]
        reason: String,
        /// Name to record in the audit log
        #[arg(long, env = "USER", hide_env_values = true, default_value = "unknown")]
        actor: String,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        mode: ModeArgs,
    },
    /// Replace an event's payload and retry it
    #[command(after_help = example(
        r#"parked replace "$EVENT_ID" --payload fixed.json --schemas schemas --reason typo"#
    ))]
    Replace {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        target: TargetArgs,
        /// JSON file with a payload of the current schema version, or `-` for standard input
        #[arg(long, value_name = "FILE")]
        payload: PathBuf,
        /// Validate against the latest locked schema in this directory; required unless the event type is linked into
        /// this program
        #[arg(long, value_name = "DIR")]
        schemas: Option<PathBuf>,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Skip one event, or all quarantined events; consumers get a marker in place of each
    #[command(after_help = example(r#"parked skip "$EVENT_ID" --consumer billing --reason "test order""#))]
    Skip {
        /// ID of the event
        #[arg(required_unless_present = "all", conflicts_with_all = BULK_OPTIONS)]
        event_id: Option<Uuid>,
        /// Skip all events that match the filters, except those that fail after they were counted
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Let a consumer apply an event although earlier events are missing
    #[command(after_help = example(
        r#"parked accept-gap "$EVENT_ID" --consumer billing --reason "events expired""#
    ))]
    AcceptGap {
        /// ID of the first event after the gap
        event_id: Uuid,
        /// Consumer that parked the event
        #[arg(long, value_name = "NAME")]
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Remove a parked event whose sequence is wrong, without moving the consumer's position
    #[command(after_help = example(r#"parked discard "$EVENT_ID" --consumer billing --reason "wrong sequence""#))]
    Discard {
        /// ID of the event
        event_id: Uuid,
        /// Consumer that parked the event
        #[arg(long, value_name = "NAME")]
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
}

impl ParkedCommand {
    pub(super) fn target(&self) -> Target<'_> {
        match self {
            Self::Groups { target, .. }
            | Self::List { target, .. }
            | Self::Show { target, .. }
            | Self::Retry { target, .. }
            | Self::Replace { target, .. }
            | Self::Skip { target, .. } => target.consumer.as_deref().map_or(Target::Outbox, Target::Consumer),
            Self::AcceptGap { consumer, .. } | Self::Discard { consumer, .. } => Target::Consumer(consumer),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum SagaCommand {
    /// List saga instances by name and key
    #[command(after_help = example("saga list --name checkout --stuck"))]
    List {
        /// Filter by saga name
        #[arg(long)]
        name: Option<String>,
        /// Filter by phase
        #[arg(long, value_enum)]
        phase: Option<SagaPhase>,
        /// List only saga instances that cannot continue on their own
        #[arg(long)]
        stuck: bool,
        /// Maximum number of saga instances to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
        /// Start after this saga instance, the last one of the previous page
        #[arg(long, value_name = "NAME/KEY")]
        after: Option<String>,
    },
    /// List outside events that are waiting for their step, earliest deadline first
    #[command(after_help = example("saga buffered --name checkout"))]
    Buffered {
        /// Filter by saga name
        #[arg(long)]
        name: Option<String>,
        /// Filter by key
        #[arg(long, requires = "name")]
        key: Option<String>,
        /// Maximum number of events to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
    /// Show a saga instance's state and history
    #[command(after_help = example("saga show checkout 42"))]
    Show {
        #[command(flatten)]
        instance: InstanceArgs,
        #[command(flatten)]
        display: DisplayArgs,
    },
    /// Send the command or compensation of a stuck saga instance again
    #[command(after_help = example(r#"saga retry checkout 42 --reason "provider is back""#))]
    Retry {
        #[command(flatten)]
        instance: InstanceArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Continue a stuck saga instance after performing its command or compensation manually
    #[command(after_help = example(r#"saga resolve checkout 42 --step charge --reason "charged manually""#))]
    Resolve {
        #[command(flatten)]
        instance: InstanceArgs,
        /// Step that was performed or compensated; must be the current step
        #[arg(long)]
        step: String,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Compensate a running saga instance, unless it has reached an irreversible step
    #[command(after_help = example(r#"saga abort checkout 42 --reason "order cancelled""#))]
    Abort {
        #[command(flatten)]
        instance: InstanceArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// End a saga instance without compensating it, even if its record is corrupt
    #[command(after_help = example(r#"saga abandon checkout 42 --reason "settled manually""#))]
    Abandon {
        #[command(flatten)]
        instance: InstanceArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum SagaPhase {
    Running,
    Compensating,
    Completed,
    Compensated,
    Abandoned,
}

#[derive(Debug, Args)]
pub(super) struct InstanceArgs {
    /// Name of the saga
    pub(super) name: String,
    /// Key of the saga instance
    pub(super) key: String,
}

#[derive(Debug, Subcommand)]
pub(super) enum SubscriptionsCommand {
    /// List subscriptions with their backlog
    #[command(after_help = example("subscriptions list"))]
    List,
    /// Remove the subscription of a stopped consumer and discard its backlog
    #[command(after_help = example(r#"subscriptions remove billing --reason "service retired""#))]
    Remove {
        /// Name of the consumer
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum RetireCommand {
    /// Stop keeping events for the broker, once all relays have stopped
    #[command(after_help = example(r#"retire relay --reason "Kafka is no longer used""#))]
    Relay {
        /// Never publish the pending and parked events to the broker; the feed still delivers them
        #[arg(long)]
        discard_backlog: bool,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Stop adding events to the feed, once its subscriptions have been removed
    #[command(after_help = example(r#"retire feed --reason "all consumers read Kafka""#))]
    Feed(RepairArgs),
}

#[derive(derive_more::Debug, Args)]
pub(super) struct BrokerArgs {
    /// Broker URL, the name of a publisher registered by this program, or `database` to replay events to the feed
    #[arg(long, value_name = "URL", env = "OUTBOX_BROKER_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) to: String,
    /// Topic, subject prefix, exchange or stream; defaults to `outbox`
    #[arg(long, value_name = "NAME", env = "OUTBOX_DESTINATION", value_parser = parse_destination)]
    pub(super) destination: Option<String>,
    /// Base64 secret of at least 24 bytes for signing webhook requests, with an optional `whsec_` prefix
    #[arg(long, value_name = "SECRET", env = "OUTBOX_WEBHOOK_SECRET", hide_env_values = true)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    #[debug(skip)]
    pub(super) webhook_secret: Option<String>,
    /// CloudEvents `source` attribute; defaults to `urn:outbox:` and the aggregate type
    #[arg(long, value_name = "URI", env = "OUTBOX_SOURCE", value_parser = NonEmptyStringValueParser::new())]
    pub(super) source: Option<String>,
    /// Send the CloudEvents attributes in the body instead of in headers; implied by --webhook-secret
    #[arg(long, env = "OUTBOX_STRUCTURED")]
    pub(super) structured: bool,
    /// Number of Redis replicas that must confirm each event
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MIN_REPLICAS", default_value_t = 0)]
    pub(super) min_replicas: usize,
    /// PEM file with the certificate authority of the broker
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_CA")]
    pub(super) tls_ca: Option<PathBuf>,
    /// PEM file with a client certificate for the broker
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_CERT", requires = "tls_key")]
    pub(super) tls_cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    #[arg(long, value_name = "FILE", env = "OUTBOX_TLS_KEY", requires = "tls_cert")]
    pub(super) tls_key: Option<PathBuf>,
}

fn parse_destination(name: &str) -> Result<String, &'static str> {
    if name.is_empty() || name.len() > 255 || name.contains(char::is_control) {
        return Err("expected 1 to 255 bytes without control characters");
    }
    Ok(name.to_owned())
}

#[derive(derive_more::Debug, Args)]
pub(super) struct RelayArgs {
    #[command(flatten)]
    pub(super) broker: BrokerArgs,
    /// Address on which to serve /metrics, /live and /ready, without authentication
    #[arg(long, value_name = "IP:PORT", env = "OUTBOX_HTTP_ADDRESS", default_value = "127.0.0.1:9464")]
    pub(super) http_address: SocketAddr,
    /// Log level: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", env = "OUTBOX_LOG_LEVEL", default_value = "info")]
    pub(super) log_level: tracing::Level,
    /// How long to keep published events: a duration such as 30d, or `forever`; by default, this relay deletes nothing
    #[arg(long, env = "OUTBOX_RETENTION", value_parser = parse_retention)]
    pub(super) retention: Option<Retention>,
    /// ID that is unique among running relays; defaults to a new UUID
    #[arg(long, value_name = "ID", env = "OUTBOX_RELAY_ID")]
    pub(super) relay_id: Option<String>,
    /// Name of the outbox; all of its relays must have the same one
    #[arg(long, value_name = "NAME", env = "OUTBOX_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) outbox_name: Option<String>,
    /// Name to compare instead of the broker's identity; must differ between servers
    #[arg(long, value_name = "NAME", env = "OUTBOX_BROKER_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) broker_name: Option<String>,
    /// Wake up on PostgreSQL notifications, in addition to polling
    #[cfg(feature = "postgres")]
    #[arg(long, env = "OUTBOX_LISTEN")]
    pub(super) listen: bool,
    /// Database URL for notifications, to bypass a pooler; implies --listen
    #[cfg(feature = "postgres")]
    #[arg(long, value_name = "URL", env = "OUTBOX_LISTEN_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) listen_url: Option<String>,
    /// Pool size for each database; above 3, the relay also opens connections of its own
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_CONNECTIONS", default_value_t = DEFAULT_CONNECTIONS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) max_connections: u32,
    /// Maximum interval between polls of an empty outbox
    #[arg(long, value_name = "DURATION", env = "OUTBOX_POLL_INTERVAL", default_value = "1500ms")]
    #[arg(value_parser = parse_duration)]
    pub(super) poll_interval: Duration,
    /// Time after which other relays take over from a crashed relay
    #[arg(long, value_name = "DURATION", env = "OUTBOX_LEASE", default_value = "15s")]
    #[arg(value_parser = parse_duration)]
    pub(super) lease: Duration,
    /// Maximum time to wait for an acknowledgement; must be shorter than four fifths of the lease
    #[arg(long, value_name = "DURATION", env = "OUTBOX_PUBLISH_TIMEOUT", default_value = "10s")]
    #[arg(value_parser = parse_duration)]
    pub(super) publish_timeout: Duration,
    /// Maximum time to finish publishes and release lanes after a signal
    #[arg(long, value_name = "DURATION", env = "OUTBOX_SHUTDOWN_TIMEOUT", default_value = "20s")]
    #[arg(value_parser = parse_duration)]
    pub(super) shutdown_timeout: Duration,
    /// Target number of events per read
    #[arg(long, value_name = "EVENTS", env = "OUTBOX_FETCH_SIZE", default_value_t = 2_000)]
    pub(super) fetch_size: usize,
    /// Approximate memory limit for buffered events
    #[arg(long, value_name = "BYTES", env = "OUTBOX_MAX_BUFFER_BYTES", default_value_t = 64 << 20)]
    pub(super) max_buffer_bytes: usize,
    /// Maximum number of concurrent publishes
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_IN_FLIGHT", default_value_t = 256)]
    pub(super) max_in_flight: usize,
    /// Maximum number of attempts for an event that the broker rejects; outages do not count
    #[arg(long, value_name = "COUNT", env = "OUTBOX_MAX_ATTEMPTS", default_value_t = 8)]
    pub(super) max_attempts: u32,
}

/// Rejects `none` and `0`, which could mean either "delete nothing" or "keep nothing".
fn parse_retention(text: &str) -> Result<Retention, &'static str> {
    match (text, parse_duration(text)) {
        ("forever", _) => Ok(Retention::Forever),
        (_, Ok(duration)) if !duration.is_zero() => Ok(Retention::For(duration)),
        _ => Err("expected a positive duration such as 30d, or `forever`"),
    }
}

#[derive(derive_more::Debug, Args)]
#[command(group(ArgGroup::new("action").requires("reason").requires("actor")))]
#[command(group(ArgGroup::new("selection").requires("action").conflicts_with_all(["repair", "accept_loss"])))]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct VerifyArgs {
    /// Consumer to verify; --database-url is its database
    #[arg(long, value_name = "NAME")]
    pub(super) consumer: String,
    /// Database URL of a producer; can be repeated, and defaults to the consumer's database
    #[arg(long = "outbox", value_name = "URL", env = "OUTBOX_PRODUCER_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) outboxes: Vec<String>,
    /// Aggregate type that the consumer reads; can be repeated, and defaults to all
    #[arg(long = "aggregate-type", value_name = "NAME")]
    pub(super) aggregate_types: Vec<String>,
    /// Maximum time to wait for the consumer to process events that are in transit
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    pub(super) wait: Duration,
    /// Assume that the broker holds no more events for the consumer; RabbitMQ and SQS cannot prove it
    #[arg(long)]
    pub(super) assume_drained: bool,
    /// Copy the missing events from the log to the consumer
    #[arg(long, group = "action")]
    pub(super) repair: bool,
    /// Run the unhandled and skipped events out of order, with effects; requires --since or --event
    #[arg(long, group = "action", requires = "selection")]
    pub(super) run_unhandled: bool,
    /// Stop reporting the unhandled and skipped events. They cannot be run afterwards
    #[arg(long, group = "action")]
    pub(super) dismiss: bool,
    /// Accept the loss of events that have left the log, and of expired evidence, or waive a projection's rebuild
    #[arg(long, group = "action")]
    pub(super) accept_loss: bool,
    /// Run or dismiss only events recorded at or after this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", group = "selection")]
    pub(super) since: Option<DateTime<Utc>>,
    /// Run or dismiss only this event; can be repeated
    #[arg(long = "event", value_name = "EVENT_ID", group = "selection")]
    pub(super) events: Vec<Uuid>,
    /// Reason to record in the audit log; required for any change
    #[arg(long)]
    pub(super) reason: Option<String>,
    /// Name to record in the audit log
    #[arg(long, env = "USER", hide_env_values = true)]
    pub(super) actor: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    pub(super) broker: BrokerArgs,
    /// Address the events to this consumer; all others ignore them
    #[arg(long, value_name = "NAME", conflicts_with = "resume")]
    #[arg(required_unless_present_any = ["all_consumers", "resume", "dry_run"])]
    pub(super) consumer: Option<String>,
    /// Address the events to all subscribers of the destination
    #[arg(long, conflicts_with_all = ["consumer", "resume"])]
    pub(super) all_consumers: bool,
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    pub(super) aggregate_type: Option<String>,
    /// Filter by aggregate ID; a tenant's aggregate also requires --tenant
    #[arg(long, value_name = "ID", requires = "aggregate_type")]
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate
    #[arg(long, requires = "aggregate_id", conflicts_with = "resume")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, requires = "aggregate_id", conflicts_with_all = ["tenant", "resume"])]
    pub(super) no_tenant: bool,
    /// Filter by the aggregate's sequence numbers, including both ends
    #[arg(long, num_args = 2, action = clap::ArgAction::Set, value_names = ["FIRST", "LAST"], requires = "aggregate_id")]
    pub(super) sequences: Vec<i64>,
    /// Filter by event type; ordered consumers may see the other events as gaps
    #[arg(long, value_name = "TYPE")]
    pub(super) event_type: Option<String>,
    /// Select events published at or after this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    pub(super) from: Option<DateTime<Utc>>,
    /// Select events recorded before this time
    #[arg(long, value_name = "TIME")]
    pub(super) until: Option<DateTime<Utc>>,
    /// Maximum number of events per second
    #[arg(long, value_name = "EVENTS")]
    pub(super) rate_limit: Option<u32>,
    /// Replay aggregates even if some of their events are missing from the log
    #[arg(long)]
    pub(super) accept_gaps: bool,
    /// Skip the events that the broker rejects instead of stopping
    #[arg(long)]
    pub(super) skip_rejected: bool,
    /// Show error messages that may quote redacted fields
    #[arg(long)]
    pub(super) reveal: bool,
    /// Resume an interrupted replay from a point that it printed
    #[arg(long, value_name = "POINT")]
    #[arg(conflicts_with_all = ["aggregate_type", "sequences", "event_type", "from", "until", "dry_run"])]
    pub(super) resume: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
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

#[derive(Debug, Args)]
pub(super) struct AsyncApiArgs {
    #[command(flatten)]
    pub(super) files: LockFileArgs,
    /// Title of the API
    #[arg(long, default_value = "Events")]
    pub(super) title: String,
    /// Version of the API
    #[arg(long, default_value = "1.0.0", value_name = "VERSION")]
    pub(super) api_version: String,
    /// Topic, subject, exchange or stream to which the events are published
    #[arg(long, value_name = "NAME")]
    pub(super) address: Option<String>,
    /// Prefix of the CloudEvents headers; use `ce_` for Kafka and Redis
    #[arg(long, default_value = "ce-", value_name = "PREFIX")]
    pub(super) header_prefix: String,
}

#[cfg(feature = "schema-lock")]
#[derive(Debug, Subcommand)]
pub(super) enum LockCommand {
    /// Check this program's event types against the lock files
    #[command(after_help = example("schema check --against origin/main"))]
    Check {
        #[command(flatten)]
        files: LockFileArgs,
        /// Also compare with the lock files at this Git revision, such as origin/main
        #[arg(long, value_name = "REVISION")]
        against: Option<String>,
    },
    /// Lock new schema versions and optional fields, and update descriptions and redaction rules
    #[command(after_help = example("schema add --schemas schemas"))]
    Add {
        #[command(flatten)]
        files: LockFileArgs,
    },
    /// Show the locked schemas of an event type, or list all locked types
    #[command(after_help = example("schema show order.placed"))]
    Show {
        #[command(flatten)]
        files: LockFileArgs,
        /// Event type, such as order.placed
        event_type: Option<String>,
    },
    /// Show the differences between two versions of an event type
    #[command(after_help = example("schema diff order.placed 1 2"))]
    Diff {
        #[command(flatten)]
        files: LockFileArgs,
        /// Event type, such as order.placed
        event_type: String,
        /// Version to compare from
        old: u16,
        /// Version to compare to
        new: u16,
    },
}

#[derive(Clone, Debug, Args)]
pub(super) struct LockFileArgs {
    /// Directory that contains the lock files
    #[arg(long, default_value = "schemas", value_name = "DIR")]
    pub(super) schemas: PathBuf,
}
