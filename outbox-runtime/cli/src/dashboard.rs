//! `outbox dashboard`.

use std::io::Write;

use clap::Args;
use outbox_dashboard::{Access, Dashboard};

use super::{databases::Shard, error::CliError, monitoring, options::LogFormat};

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

pub(super) async fn run(
    shards: &[Shard],
    args: &DashboardArgs,
    log_format: LogFormat,
    as_json: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), CliError> {
    monitoring::log_to_stderr(tracing::Level::INFO, log_format);
    let actor = args.actor.as_deref().unwrap_or("local user");
    if actor.trim().is_empty() {
        return Err(CliError::Usage("--actor must not be blank".into()));
    }
    let access = if args.allow_repairs { Access::repair(actor) } else { Access::read(actor) };
    let access = if args.allow_reveal { access.with_reveal() } else { access };
    let dashboard = if let [shard] = shards {
        Dashboard::new(shard.db.clone(), move |_| access.clone())
    } else {
        let databases = shards.iter().map(|shard| (shard.name.clone(), shard.db.clone()));
        Dashboard::with_databases(databases, move |_| access.clone())
    };
    let bound = dashboard.bind_local(args.port).await;
    let server =
        bound.map_err(|error| format!("failed to listen on port {}: {error}; pass another --port", args.port))?;
    if as_json {
        writeln!(out, "{}", serde_json::json!({ "url": server.url() }))?;
    } else {
        let mode = if args.allow_repairs { "with repairs" } else { "read-only" };
        writeln!(out, "Dashboard ({mode}): {}\nAnyone on this machine who has the URL can use it.", server.url())?;
    }
    out.flush()?;
    Ok(server.run().await?)
}
