//! Command dispatch and printing.

use std::{
    ffi::OsString,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use clap::{ArgMatches, CommandFactory as _, Parser, error::ErrorKind};
use futures_util::future::{BoxFuture, join_all};
use outbox_runtime::{
    StoreError,
    admin::{self, Schema, repair::Target},
};
use sea_orm::DatabaseConnection;
use tokio::sync::Semaphore;

use super::{
    args::{Cli, Command, DatabaseCommand, SchemaCommand},
    asyncapi, cleanup,
    consumers::{self, ConsumersCommand},
    copy,
    databases::{self, DEFAULT_CONNECTIONS, Shard},
    debezium, doctor, erase,
    error::{CliError, EXIT_FAILURE, EXIT_NOT_CONFIRMED, EXIT_USAGE},
    events::{self, EventsCommand},
    jobs, local_types, migrate, names,
    options::LogFormat,
    output::{Output, escape, sanitize},
    owner,
    parked::{self, ParkedCommand},
    producer, relay, replay, retire,
    saga::{self, SagaCommand},
    status, subscriptions,
    timers::{self, TimersCommand},
    top, verify,
};

/// The number of databases that `status` and `doctor` examine at a time.
const MAX_CONCURRENT_REPORTS: usize = 8;
/// Keeps an unresponsive database from withholding the reports of the others.
const REPORT_TIMEOUT: Duration = Duration::from_mins(1);

/// Parses the process's arguments like [`Parser::parse`], but keeps credentials out of usage errors.
///
/// `P` is [`Cli`], or a parser that embeds it. Exits the process after printing a usage error, the help or the version.
pub fn parse<P: Parser>() -> P {
    try_parse::<P>(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| {
        let original = error.to_string();
        let arguments = std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
        let message = sanitize(&arguments.fold(original.clone(), |text, argument| hide_credentials(text, &argument)));
        if !error.use_stderr() || message == original {
            error.exit();
        }
        let _ = io::stderr().write_all(message.as_bytes());
        std::process::exit(EXIT_USAGE.into())
    })
}

/// Refuses `--database-url` on both sides of a subcommand, where clap would keep only the later URLs.
fn try_parse<P: Parser>(arguments: &[OsString]) -> Result<P, clap::Error> {
    let is_flag = |argument: &&OsString| argument.to_string_lossy().split('=').next() == Some("--database-url");
    let mut matches: &ArgMatches = &P::command().try_get_matches_from(arguments)?;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let kept = matches.try_get_raw("database_url").ok().flatten().map(Iterator::count);
    if kept.is_some_and(|kept| kept < arguments.iter().filter(is_flag).count()) {
        let message = "put every --database-url on the same side of the subcommand";
        return Err(P::command().error(ErrorKind::ArgumentConflict, message));
    }
    P::try_parse_from(arguments)
}

/// Removes `argument` from `message` if it resembles a URL, a connection string or a webhook secret.
fn hide_credentials(message: String, argument: &str) -> String {
    let value = argument.strip_prefix("--").and_then(|option| option.split_once('=')).map_or(argument, |pair| pair.1);
    let has_user = value.split_once('@').is_some_and(|(user, _)| user.contains(':'));
    if has_user || ["://", "password=", "whsec_"].iter().any(|marker| value.contains(*marker)) {
        message.replace(value, "<redacted>")
    } else {
        message
    }
}

/// Runs the command, printing results to standard output and errors to standard error.
///
/// | Exit code | Meaning |
/// | --- | --- |
/// | 0 | Success |
/// | 1 | The command failed |
/// | 2 | Invalid arguments |
/// | 3 | `doctor`, `verify` or `schema check` found a problem |
/// | 4 | Not confirmed; nothing was changed |
/// | 5 | `verify` has no verdict yet, or `erasures` reports an unfinished erasure |
pub async fn run(cli: Cli) -> ExitCode {
    run_to(cli, &mut io::stdout(), &mut io::stderr()).await
}

/// Runs the command like [`run`], but writes results to `out` and errors to `err`.
///
/// Prompts and progress still use the terminal, and `relay` still logs to standard error.
///
/// ```
/// use outbox_cli::{Cli, clap::Parser as _};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let cli = Cli::parse_from(["outbox", "status", "--database-url", "sqlite::memory:"]);
/// let mut out = Vec::new();
/// let mut err = Vec::new();
/// outbox_cli::run_to(cli, &mut out, &mut err).await;
/// assert!(String::from_utf8_lossy(&err).contains("outbox migrate"));
/// # });
/// # Ok::<(), std::io::Error>(())
/// ```
pub async fn run_to(cli: Cli, out: &mut (dyn Write + Send), err: &mut (dyn Write + Send)) -> ExitCode {
    run_boxed(cli, out, err).await
}

fn run_boxed<'a>(
    cli: Cli,
    out: &'a mut (dyn Write + Send),
    err: &'a mut (dyn Write + Send),
) -> BoxFuture<'a, ExitCode> {
    Box::pin(async move {
        // Write errors are ignored because the reader may have closed the pipe.
        match execute(&cli, out, err).await {
            Ok(None) => ExitCode::SUCCESS,
            Ok(Some(output)) => {
                let text = if cli.json { format!("{:#}", output.json) } else { output.text };
                let _ = writeln!(out, "{}", sanitize(&text));
                ExitCode::from(output.exit_code)
            }
            Err(error) => {
                let exit_code = match error {
                    CliError::Usage(_) => EXIT_USAGE,
                    CliError::NotConfirmed(_) => EXIT_NOT_CONFIRMED,
                    CliError::Failed(_) => EXIT_FAILURE,
                };
                let message = redact_urls(&cli, error.message());
                let text = if cli.json || cli.log_format == LogFormat::Json {
                    serde_json::json!({ "error": message }).to_string()
                } else {
                    format!("error: {message}")
                };
                // Only errors about lock files have several lines, and they quote no stored text.
                let text = if matches!(cli.command, Command::Schema(_)) { sanitize(&text) } else { escape(&text) };
                let _ = writeln!(err, "{text}");
                ExitCode::from(exit_code)
            }
        }
    })
}

/// Removes the database and broker URLs from an error message. Drivers quote them, including any password.
fn redact_urls(cli: &Cli, message: String) -> String {
    let broker_url = match &cli.command {
        Command::Database(DatabaseCommand::Relay(args)) => Some(args.broker.to.as_str()),
        Command::Database(DatabaseCommand::Replay(args)) => Some(args.broker.to.as_str()),
        _ => None,
    };
    cli.database_urls()
        .into_iter()
        .chain(broker_url.filter(|url| url.contains("://")))
        .fold(message, |message, url| message.replace(url, "<redacted URL>"))
}

/// Runs the command. Returns `None` if it has written its own output.
async fn execute(
    cli: &Cli,
    out: &mut (dyn Write + Send),
    err: &mut (dyn Write + Send),
) -> Result<Option<Output>, CliError> {
    match &cli.command {
        Command::Database(DatabaseCommand::Migrate { part, schema, lanes, sql: Some(dialect), from, .. }) => {
            migrate::sql(*part, schema.as_deref(), *lanes, *dialect, *from).map(Some)
        }
        Command::Database(command) => {
            let urls = cli.database_urls();
            let url = match urls.as_slice() {
                [] => {
                    return Err(CliError::Usage(
                        "no database specified; pass --database-url or set DATABASE_URL".into(),
                    ));
                }
                [url] => *url,
                several => return execute_on_several(several, cli, command, out).await,
            };
            let db = databases::connect(databases::options(url, pool_size(command))).await?;
            let result = execute_on(&db, cli, command, out, err).await;
            databases::close(&db).await;
            result
        }
        #[cfg(feature = "schema-lock")]
        Command::Schema(SchemaCommand::Lock(command)) => super::schema::run(command).map(Some),
        Command::Schema(SchemaCommand::Asyncapi(args)) => asyncapi::run(args).map(Some),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "outbox", &mut script);
            out.write_all(&script)?;
            Ok(None)
        }
        Command::Man { directory } => {
            std::fs::create_dir_all(directory)?;
            clap_mangen::generate_to(Cli::command(), directory)?;
            Ok(None)
        }
    }
}

fn pool_size(command: &DatabaseCommand) -> u32 {
    if let DatabaseCommand::Relay(args) = command { args.max_connections } else { DEFAULT_CONNECTIONS }
}

fn only(db: &DatabaseConnection) -> [Shard; 1] {
    [Shard { name: admin::unstable::database_name(db), db: db.clone() }]
}

/// Runs a command on several databases. The failure of one does not affect the others.
#[cfg_attr(not(feature = "dashboard"), allow(unused_variables, reason = "only the dashboard writes to `out`"))]
async fn execute_on_several(
    urls: &[&str],
    cli: &Cli,
    command: &DatabaseCommand,
    out: &mut (dyn Write + Send),
) -> Result<Option<Output>, CliError> {
    let (concurrency, limit) = match command {
        DatabaseCommand::Relay(args) => {
            let shards = databases::open(urls, args.max_connections, None).await?;
            let result = relay::run(&shards, args, &cli.publishers, cli.log_format).await;
            let mut closing = Vec::new();
            for shard in &shards {
                closing.push(databases::close(&shard.db));
            }
            join_all(closing).await;
            return result.map(|()| None);
        }
        #[cfg(feature = "dashboard")]
        DatabaseCommand::Dashboard(args) => {
            // A server with many tenants has no connections to spare between page views.
            let shards = databases::open(urls, DEFAULT_CONNECTIONS, Some(Duration::from_secs(1))).await?;
            super::dashboard::run(&shards, args, cli.log_format, cli.json, out).await?;
            return Ok(None);
        }
        DatabaseCommand::Status | DatabaseCommand::Doctor => (MAX_CONCURRENT_REPORTS, REPORT_TIMEOUT),
        // A verification can take long, shows its progress and may prompt.
        DatabaseCommand::Verify(_) => (1, Duration::MAX),
        _ => {
            let message = "this command takes one database; only relay, status, doctor, verify and dashboard accept \
                           several";
            return Err(CliError::Usage(message.into()));
        }
    };
    let permits = Semaphore::new(concurrency);
    let mut reports = Vec::new();
    for shard in databases::open(urls, DEFAULT_CONNECTIONS, None).await? {
        reports.push(Box::pin(report(shard, cli, command, &permits, limit)));
    }
    let reports = join_all(reports).await;
    Ok(Some(databases::combine(reports)))
}

/// Runs a command that returns its output, and closes the pool.
async fn report(
    shard: Shard,
    cli: &Cli,
    command: &DatabaseCommand,
    permits: &Semaphore,
    limit: Duration,
) -> (String, Result<Output, CliError>) {
    let _permit = permits.acquire().await;
    let mut out = io::sink();
    let mut err = io::sink();
    let running = Box::pin(execute_on(&shard.db, cli, command, &mut out, &mut err));
    let result = match tokio::time::timeout(limit, running).await {
        Ok(Ok(output)) => Ok(output.unwrap_or_else(|| Output::new("", serde_json::Value::Null))),
        Ok(Err(error)) => Err(redact_urls(cli, error.message()).into()),
        Err(_) => Err(format!("no result within {limit:?}; run the command on this database alone").into()),
    };
    databases::close(&shard.db).await;
    (shard.name, result)
}

async fn execute_on(
    db: &DatabaseConnection,
    cli: &Cli,
    command: &DatabaseCommand,
    out: &mut (dyn Write + Send),
    err: &mut (dyn Write + Send),
) -> Result<Option<Output>, CliError> {
    for schema in required_schemas(db, command).await? {
        check_schema(db, command, schema).await?;
    }
    if let Some(subject) = revealed_subject(command) {
        log_reveal(&subject, cli.json, err);
    }
    Ok(Some(match command {
        DatabaseCommand::Migrate { part, schema, lanes, mode, .. } => {
            migrate::run(db, *part, schema.as_deref(), *lanes, mode.dry_run).await?
        }
        DatabaseCommand::ProducerId { set } => producer::run(db, set.as_deref()).await?,
        DatabaseCommand::MarkCopy { undo, repair } => copy::run(db, !*undo, repair).await?,
        DatabaseCommand::PublishType { event_type, repair } => local_types::publish(db, event_type, repair).await?,
        DatabaseCommand::ResetOwner(args) => owner::reset(db, args).await?,
        DatabaseCommand::Relay(args) => {
            relay::run(&only(db), args, &cli.publishers, cli.log_format).await?;
            return Ok(None);
        }
        DatabaseCommand::Debezium(command) => debezium::run(db, command).await?,
        DatabaseCommand::Status => status::run(db).await?,
        DatabaseCommand::Top { interval, count } => {
            top::run(db, *interval, *count, cli.json, out).await?;
            return Ok(None);
        }
        DatabaseCommand::Events(command) => events::run(db, command, err).await?,
        DatabaseCommand::Jobs(command) => jobs::run(db, command).await?,
        DatabaseCommand::Timers(command) => timers::run(db, command, cli.log_format).await?,
        DatabaseCommand::Consumers(command) => consumers::run(db, command).await?,
        DatabaseCommand::Parked(command) => parked::run(db, command).await?,
        DatabaseCommand::Saga(command) => saga::run(db, command).await?,
        DatabaseCommand::Subscriptions(command) => subscriptions::run(db, command).await?,
        DatabaseCommand::Retire(command) => retire::run(db, command).await?,
        DatabaseCommand::Replay(args) => replay::run(db, args, &cli.publishers, cli.json, err).await?,
        DatabaseCommand::Verify(args) => verify::run(db, args).await?,
        DatabaseCommand::Cleanup(args) => cleanup::run(db, args).await?,
        DatabaseCommand::Erase(args) => erase::run(db, args).await?,
        DatabaseCommand::Erasures(args) => erase::report(db, args).await?,
        #[cfg(feature = "dashboard")]
        DatabaseCommand::Dashboard(args) => {
            super::dashboard::run(&only(db), args, cli.log_format, cli.json, out).await?;
            return Ok(None);
        }
        DatabaseCommand::Doctor => doctor::run(db).await?,
    }))
}

/// Describes the data that the command shows because of `--reveal`.
fn revealed_subject(command: &DatabaseCommand) -> Option<String> {
    match command {
        DatabaseCommand::Events(EventsCommand::Show { event_id, display })
        | DatabaseCommand::Parked(ParkedCommand::Show { event_id, display, .. }) => {
            display.reveal.then(|| format!("event {event_id}"))
        }
        DatabaseCommand::Parked(ParkedCommand::Groups { reveal, .. } | ParkedCommand::List { reveal, .. }) => {
            reveal.then(|| "the errors of parked events".to_owned())
        }
        DatabaseCommand::Timers(TimersCommand::List { reveal, .. }) => {
            reveal.then(|| "the errors of timers".to_owned())
        }
        DatabaseCommand::Consumers(ConsumersCommand::Attempts { event_id, reveal, .. }) => {
            reveal.then(|| format!("the errors of event {event_id}"))
        }
        DatabaseCommand::Consumers(ConsumersCommand::Documents { name, reveal, .. }) => {
            reveal.then(|| format!("the errors of index {name}"))
        }
        DatabaseCommand::Replay(args) => args.reveal.then(|| "the errors of replayed events".to_owned()),
        DatabaseCommand::Saga(SagaCommand::Show { instance, display }) => {
            display.reveal.then(|| format!("saga {}/{}", instance.name, instance.key))
        }
        _ => None,
    }
}

/// Logs a reveal like the dashboard does. Also writes it to `err`, because the program may have no subscriber.
fn log_reveal(subject: &str, as_json: bool, err: &mut (dyn Write + Send)) {
    let user = std::env::var("USER").unwrap_or_else(|_| "unknown".to_owned());
    tracing::info!(user, subject, "payload revealed");
    let line = if as_json {
        serde_json::json!({ "revealed": subject, "user": user }).to_string()
    } else {
        format!("note: revealing {subject} to {user}")
    };
    let _ = writeln!(err, "{}", escape(&line));
}

/// Returns the schemas whose version must match before `command` can run.
async fn required_schemas(db: &DatabaseConnection, command: &DatabaseCommand) -> Result<Vec<Schema>, StoreError> {
    use DatabaseCommand::{
        Cleanup, Debezium, Doctor, Erase, Erasures, Events, Migrate, Parked, ProducerId, PublishType, Relay, Replay,
        ResetOwner, Retire, Saga, Status, Subscriptions, Timers, Top, Verify,
    };

    Ok(match command {
        Parked(command) if command.target() != Target::Outbox => vec![Schema::Inbox],
        Verify(args) if args.outboxes.is_empty() => vec![Schema::Inbox, Schema::Outbox],
        DatabaseCommand::Consumers(ConsumersCommand::ResetPositions { outboxes, .. }) if outboxes.is_empty() => {
            vec![Schema::Inbox, Schema::Outbox]
        }
        DatabaseCommand::Jobs(_) => vec![Schema::Inbox, Schema::Outbox],
        Saga(_) | Verify(_) | DatabaseCommand::Consumers(_) => vec![Schema::Inbox],
        Status | Top { .. } | Events(EventsCommand::Check { .. }) | DatabaseCommand::MarkCopy { .. } => {
            admin::unstable::installed_schemas(db).await?
        }
        Parked(_)
        | Events(_)
        | Timers(_)
        | Relay(_)
        | Debezium(_)
        | Replay(_)
        | Subscriptions(_)
        | Retire(_)
        | Cleanup { .. }
        | Erase(_)
        | Erasures(_)
        | ResetOwner(_)
        | PublishType { .. }
        | ProducerId { .. } => {
            vec![Schema::Outbox]
        }
        #[cfg(feature = "dashboard")]
        DatabaseCommand::Dashboard(_) => admin::unstable::installed_schemas(db).await?,
        // These commands handle a mismatch themselves.
        Migrate { .. } | Doctor => Vec::new(),
    })
}

/// Checks the version of `schema`. If the database has only the other schema, the error suggests different arguments.
async fn check_schema(db: &DatabaseConnection, command: &DatabaseCommand, schema: Schema) -> Result<(), CliError> {
    let Err(error) = admin::unstable::check_schema(db, schema).await else { return Ok(()) };
    // The error is not conclusive, because MySQL reports a missing table to restricted roles as a missing privilege.
    let installed = admin::unstable::installed_schemas(db).await.unwrap_or_default();
    let message = match (schema, installed.as_slice()) {
        (Schema::Outbox, [Schema::Inbox]) if matches!(command, DatabaseCommand::Parked(_)) => {
            let known = names::format_list(&admin::unstable::consumers(db).await?);
            format!("found only inbox tables in this database; pass --consumer NAME; known consumers: {known}")
        }
        (Schema::Outbox, [Schema::Inbox])
            if matches!(command, DatabaseCommand::Verify(_) | DatabaseCommand::Consumers(_)) =>
        {
            "found only inbox tables in this database; pass the producer's database with --outbox".to_owned()
        }
        (Schema::Outbox, [Schema::Inbox]) => {
            "found only inbox tables in this database; connect to the producer's database".to_owned()
        }
        (Schema::Inbox, [Schema::Outbox]) => {
            // The inbox of an outdated database has other names.
            if let Err(error @ (StoreError::SchemaVersion { .. } | StoreError::Tables { .. })) =
                admin::unstable::check_schema(db, Schema::Outbox).await
            {
                return Err(error.into());
            }
            "found only outbox tables in this database; this command requires the consumer's database".to_owned()
        }
        _ => return Err(error.into()),
    };
    Err(CliError::Usage(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_urls_are_never_dropped() {
        for (line, expected) in [
            ("outbox --database-url a --database-url b status", Some(2)),
            ("outbox status --database-url=a --database-url b", Some(2)),
            ("outbox --database-url a status --database-url=b", None),
            ("outbox events --database-url a list --database-url b", None),
        ] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(try_parse::<Cli>(&arguments).ok().map(|cli| cli.database_urls().len()), expected, "{line}");
        }
    }
}
