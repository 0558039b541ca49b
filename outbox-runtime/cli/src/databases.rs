//! Connects to databases, and combines the reports of several.

use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_runtime::admin;
use sea_orm::{ConnectOptions, Database, DatabaseConnection};
use serde_json::json;

use super::{
    error::{CliError, EXIT_FAILURE, EXIT_PROBLEMS_FOUND, EXIT_UNKNOWN, error_chain},
    output::{Output, escape},
};

pub(super) const DEFAULT_CONNECTIONS: u32 = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Closing the pool can otherwise block on a statement that the command has abandoned.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A database, and the name under which it is reported.
#[derive(Debug)]
pub(super) struct Shard {
    pub(super) name: String,
    pub(super) db: DatabaseConnection,
}

/// Splits values that list several URLs, as an environment variable can. A single URL may contain spaces too.
pub(super) fn split_urls(values: &[String]) -> Vec<&str> {
    let is_url = |word: &str| {
        ["postgres:", "postgresql:", "mysql:", "mariadb:", "sqlite:"].iter().any(|scheme| word.starts_with(scheme))
    };
    let mut urls = Vec::new();
    for value in values {
        if value.split_whitespace().all(is_url) {
            urls.extend(value.split_whitespace());
        } else {
            urls.push(value.as_str());
        }
    }
    urls
}

pub(super) fn options(url: &str, connections: u32) -> ConnectOptions {
    // SeaORM only recognizes the MySQL scheme.
    let url = url.strip_prefix("mariadb://").map_or_else(|| url.to_owned(), |rest| format!("mysql://{rest}"));
    let mut options = ConnectOptions::new(url);
    options.max_connections(connections).sqlx_logging(false);
    options.connect_timeout(CONNECT_TIMEOUT).acquire_timeout(CONNECT_TIMEOUT);
    options
}

pub(super) fn connect(options: ConnectOptions) -> BoxFuture<'static, Result<DatabaseConnection, CliError>> {
    Box::pin(async move {
        let url = options.get_url().to_owned();
        Database::connect(options).await.map_err(|error| {
            let cause = error_chain(&error).replace(&url, "<redacted URL>");
            format!("failed to connect to the database: {cause}").into()
        })
    })
}

/// Creates pools that connect on first use, so that only an invalid URL is an error.
pub(super) async fn open(
    urls: &[&str],
    connections: u32,
    idle_timeout: Option<Duration>,
) -> Result<Vec<Shard>, CliError> {
    let mut shards: Vec<Shard> = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let number = index + 1;
        if urls.get(..index).unwrap_or_default().contains(url) {
            return Err(CliError::Usage(format!("database URL {number} repeats an earlier one; pass each URL once")));
        }
        let mut options = options(url, connections);
        options.connect_lazy(true);
        if let Some(timeout) = idle_timeout {
            options.idle_timeout(timeout);
        }
        let invalid = |error: CliError| CliError::Usage(format!("database URL {number}: {}", error.message()));
        let db = connect(options).await.map_err(invalid)?;
        let name = admin::unstable::database_name(&db);
        // Roles can have different search paths in one database.
        let name = if shards.iter().any(|shard| shard.name == name) { format!("{name} ({number})") } else { name };
        shards.push(Shard { name, db });
    }
    Ok(shards)
}

pub(super) async fn close(db: &DatabaseConnection) {
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, db.close_by_ref()).await;
}

/// Lists the report or the error of each database. The exit code is the most severe one.
pub(super) fn combine(reports: Vec<(String, Result<Output, CliError>)>) -> Output {
    let mut sections = Vec::new();
    let mut entries = Vec::new();
    let mut codes = Vec::new();
    for (name, report) in reports {
        match report {
            Ok(output) => {
                sections.push(format!("== {} ==\n{}", escape(&name), output.text));
                entries.push(json!({ "database": name, "result": output.json }));
                codes.push(output.exit_code);
            }
            Err(error) => {
                let message = error.message();
                sections.push(format!("== {} ==\nerror: {}", escape(&name), escape(&message)));
                entries.push(json!({ "database": name, "error": message }));
                codes.push(EXIT_FAILURE);
            }
        }
    }
    let worst = [EXIT_FAILURE, EXIT_PROBLEMS_FOUND, EXIT_UNKNOWN].into_iter().find(|code| codes.contains(code));
    Output { exit_code: worst.unwrap_or(0), ..Output::new(sections.join("\n\n"), entries.into()) }
}
