//! From arguments to an exit code.

use std::{
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use clap::CommandFactory as _;
use sea_orm::{ConnectOptions, Database, DatabaseConnection};

use super::{
    answer::{Answer, Failure, plain},
    args::{Cli, Command, Quarantine},
    cleanup, doctor, events, migrate, quarantine, release, replay, status, top,
};
use crate::{
    db::StoreError,
    store::{migrations::Schema, stats::overview},
    telemetry,
};

/// Does what the arguments say, prints to standard output, and complaints to standard error.
///
/// | exit code | |
/// | --- | --- |
/// | 0 | done |
/// | 1 | failed: the message says why |
/// | 2 | the command was not understood |
/// | 3 | `doctor` or `schema check` found a problem |
/// | 4 | not confirmed, so nothing was changed |
///
/// ```
/// use outbox_runtime::{clap::Parser as _, cli::{self, Cli}};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let code = cli::run(Cli::parse_from(["outbox", "completions", "bash"])).await;
/// assert_eq!(code, std::process::ExitCode::SUCCESS);
/// # });
/// # Ok::<(), std::io::Error>(())
/// ```
pub async fn run(cli: Cli) -> ExitCode {
    run_to(cli, &mut io::stdout(), &mut io::stderr()).await
}

/// As [`run`], with other places to write to.
///
/// ```
/// use outbox_runtime::{clap::Parser as _, cli::{self, Cli}};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let cli = Cli::parse_from(["outbox", "status", "--database-url", "sqlite::memory:"]);
/// let (mut said, mut complaints) = (Vec::new(), Vec::new());
/// cli::run_to(cli, &mut said, &mut complaints).await;
/// assert!(String::from_utf8_lossy(&complaints).contains("migrat"));
/// # });
/// # Ok::<(), std::io::Error>(())
/// ```
pub async fn run_to(mut cli: Cli, out: &mut (dyn Write + Send), complaints: &mut (dyn Write + Send)) -> ExitCode {
    let json = cli.json;
    // A variable that is set to nothing names no database.
    cli.database_url = cli.database_url.filter(|url| !url.is_empty());
    // They may hold passwords, and drivers repeat them in their errors.
    let mut urls: Vec<String> = cli.database_url.iter().cloned().collect();
    if let Command::Replay(replay) = &cli.command {
        urls.extend(replay.to.contains("://").then(|| replay.to.clone()));
    }
    let (answer, code) = match obey(cli, out).await {
        Ok(Some(answer)) => {
            let code = answer.code;
            (answer, code)
        }
        Ok(None) => return ExitCode::SUCCESS,
        Err(failure) => {
            let (code, text) = match &failure {
                Failure::Usage(text) => (2, text.clone()),
                Failure::Refused(text) => (4, text.clone()),
                Failure::Failed(error) => (1, telemetry::chain(&**error)),
            };
            let text = urls.iter().fold(plain(&text), |text, url| text.replace(url, "this URL"));
            // Whoever reads them has closed the pipe.
            let _ = if json {
                writeln!(complaints, "{}", serde_json::json!({ "error": text }))
            } else {
                writeln!(complaints, "error: {text}")
            };
            return ExitCode::from(code);
        }
    };
    let _ = if json { writeln!(out, "{:#}", answer.json) } else { writeln!(out, "{}", plain(&answer.text)) };
    ExitCode::from(code)
}

async fn obey(cli: Cli, out: &mut (dyn Write + Send)) -> Result<Option<Answer>, Failure> {
    match &cli.command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "outbox", &mut script);
            out.write_all(&script)?;
            return Ok(None);
        }
        Command::Man { directory } => {
            std::fs::create_dir_all(directory)?;
            clap_mangen::generate_to(Cli::command(), directory)?;
            return Ok(None);
        }
        #[cfg(feature = "testing")]
        Command::Schema(schema) => return super::schema::schema(schema).map(Some),
        _ => {}
    }
    let db = connect(cli.database_url.as_deref()).await?;
    let outcome = with(&db, cli, out).await;
    // Whatever it says, the command is over. It may wait for a statement that nobody waits for any more.
    let _ = tokio::time::timeout(Duration::from_secs(1), db.close()).await;
    outcome
}

async fn with(db: &DatabaseConnection, cli: Cli, out: &mut (dyn Write + Send)) -> Result<Option<Answer>, Failure> {
    check_schemas(db, &cli.command).await?;
    Ok(Some(match cli.command {
        Command::Migrate { part, lanes, dry } => migrate::migrate(db, part, lanes, dry.dry_run).await?,
        Command::Status => status::status(db).await?,
        Command::Top { every, times } => {
            top::top(db, every, times, cli.json, out).await?;
            return Ok(None);
        }
        Command::Events(command) => events::events(db, command).await?,
        Command::Quarantine(command) => quarantine::quarantine(db, command).await?,
        Command::Release { consumer, aggregate_type, event_type, dry } => {
            release::release(db, consumer.as_deref(), aggregate_type.as_deref(), event_type.as_deref(), dry.dry_run)
                .await?
        }
        Command::Replay(replay) => replay::replay(db, replay, &cli.publishers).await?,
        Command::Cleanup { older_than, yes, dry } => cleanup::cleanup(db, older_than, yes, dry.dry_run).await?,
        Command::Doctor => doctor::doctor(db).await?,
        #[cfg(feature = "testing")]
        Command::Schema(_) => return Ok(None),
        Command::Completions { .. } | Command::Man { .. } => return Ok(None),
    }))
}

/// Checks the version of each schema that `command` uses.
async fn check_schemas(db: &DatabaseConnection, command: &Command) -> Result<(), StoreError> {
    let uses_inbox = match command {
        Command::Events(_) | Command::Replay(_) | Command::Cleanup { .. } => false,
        Command::Release { consumer, .. } | Command::Quarantine(Quarantine::List { consumer, .. }) => {
            consumer.is_some()
        }
        Command::Quarantine(
            Quarantine::Show { which, .. }
            | Quarantine::Retry { which, .. }
            | Quarantine::Replace { which, .. }
            | Quarantine::Skip { which, .. },
        ) => which.consumer.is_some(),
        Command::Quarantine(Quarantine::AcceptGap { .. }) => true,
        // These report on every schema that exists and that the role can access.
        Command::Status | Command::Top { .. } => {
            let tables = overview::tables(db).await?;
            for schema in Schema::ALL {
                if tables.iter().any(|table| table.name == schema.main_table()) {
                    schema.check(db).await?;
                }
            }
            return Ok(());
        }
        // `migrate` and `doctor` handle a mismatch themselves, and the others use no tables.
        Command::Migrate { .. } | Command::Doctor | Command::Completions { .. } | Command::Man { .. } => return Ok(()),
        #[cfg(feature = "testing")]
        Command::Schema(_) => return Ok(()),
    };
    let schema = if uses_inbox { Schema::Inbox } else { Schema::Outbox };
    schema.check(db).await
}

async fn connect(url: Option<&str>) -> Result<DatabaseConnection, Failure> {
    let Some(url) = url else {
        return Err(Failure::Usage("which database? Say --database-url, or set DATABASE_URL".into()));
    };
    // MariaDB's own scheme; the drivers know that of MySQL only.
    let url = url.strip_prefix("mariadb://").map_or_else(|| url.to_owned(), |rest| format!("mysql://{rest}"));
    let mut options = ConnectOptions::new(url.clone());
    options.max_connections(4).sqlx_logging(false).connect_timeout(PATIENCE).acquire_timeout(PATIENCE);
    Database::connect(options).await.map_err(|error| {
        let cause = telemetry::chain(&error).replace(&url, "this URL");
        format!("the database cannot be reached; does it run, and are address and login right? {cause}").into()
    })
}

/// For the database to answer at all.
const PATIENCE: Duration = Duration::from_secs(10);
