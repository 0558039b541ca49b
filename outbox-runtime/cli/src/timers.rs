//! `outbox timers`.

use clap::Subcommand;
use outbox_runtime::{
    ServiceBuilder,
    admin::{
        AdminError,
        unstable::{redacted_error, spelling, timers},
    },
    aggregate::Timer,
};
use sea_orm::DatabaseConnection;
use serde_json::json;
use uuid::Uuid;

use super::{
    error::CliError,
    monitoring,
    options::{LogFormat, RepairArgs, example},
    output::{Output, escape, format_aggregate, format_time, table},
    prompt::confirm,
    relay::shutdown_signal,
};

/// The effects of cancelling and of firing the timer of a recurring event.
const RESTARTS: &str = " A service that still declares this schedule restarts it from the current time.";
const ADDS: &str = " Firing a recurring timer early adds an occurrence only once a service that declares it \
                    is running, and does not change its schedule.";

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

pub(super) async fn run(
    db: &DatabaseConnection,
    command: &TimersCommand,
    log_format: LogFormat,
) -> Result<Output, CliError> {
    match command {
        TimersCommand::List { aggregate_id, tenant, limit, reveal } => {
            let mut found = timers::list(db, aggregate_id.as_deref(), tenant.as_deref(), *limit).await?;
            for timer in found.iter_mut().filter(|_| !reveal) {
                timer.error = timer.error.as_deref().map(|error| redacted_error(Some(&timer.event_type), error));
            }
            let mut output = list(&found, *limit);
            if found.is_empty() {
                output.add_hints(spelling::of_timers(db, aggregate_id.as_deref(), tenant.as_deref()).await?);
            }
            Ok(output)
        }
        TimersCommand::Cancel { timer_id, args } => {
            change(db, *timer_id, ["cancel", "cancelled", RESTARTS], args, timers::cancel(db, *timer_id, args.audit()))
                .await
        }
        TimersCommand::Fire { timer_id, args } => {
            change(db, *timer_id, ["fire", "made due", ADDS], args, timers::fire(db, *timer_id, args.audit())).await
        }
        TimersCommand::Run => {
            monitoring::log_to_stderr(tracing::Level::INFO, log_format);
            let shutdown = shutdown_signal()?;
            let service = ServiceBuilder::default().add_timers(db.clone()).start().await?;
            tracing::info!("firing timers");
            service.run_until(shutdown).await?;
            Ok(Output::new("Stopped firing timers.", json!({})))
        }
    }
}

async fn change(
    db: &DatabaseConnection,
    timer_id: Uuid,
    [action, outcome, if_recurring]: [&str; 3],
    args: &RepairArgs,
    apply: impl Future<Output = Result<(), AdminError>>,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let timer = timers::find(db, timer_id).await?.ok_or_else(|| AdminError::no_timer(timer_id))?;
    let subject = escape(&format!("Timer `{}` of {}", timer.name, aggregate(&timer)));
    let dry_run = args.mode.dry_run;
    let note = if timer.is_recurring { if_recurring } else { "" };
    if !dry_run {
        confirm(
            &format!("{subject} is due at {}.{note} Do you want to {action} it?", format_time(timer.due_at)),
            args.yes,
        )?;
        apply.await?;
    }
    let text = format!("{subject} {} {outcome}.{note}", if dry_run { "would be" } else { "was" });
    Ok(Output::new(text, json!({ "timer_id": timer_id, "action": action, "dry_run": dry_run })))
}

fn aggregate(timer: &Timer) -> String {
    format_aggregate(&timer.aggregate_type, &timer.aggregate_id, timer.tenant.as_deref())
}

fn list(timers: &[Timer], limit: u32) -> Output {
    let rows = timers.iter().map(|timer| {
        let Timer { timer_id, name, event_type, due_at, error, .. } = timer.clone();
        let name = if timer.is_recurring { format!("{name} (recurring)") } else { name };
        vec![timer_id.to_string(), format_time(due_at), aggregate(timer), name, event_type, error.unwrap_or_default()]
    });
    let mut text = table(&["TIMER", "DUE", "AGGREGATE", "NAME", "TYPE", "ERROR"], rows);
    if timers.is_empty() {
        "No matching timers.".clone_into(&mut text);
    } else if timers.len() == limit as usize {
        text.push_str("\n\nThere may be more timers; use --limit or --aggregate-id.");
    }
    let to_json = |timer: &Timer| {
        json!({
            "timer_id": timer.timer_id,
            "name": timer.name,
            "aggregate_type": timer.aggregate_type,
            "aggregate_id": timer.aggregate_id,
            "tenant": timer.tenant,
            "event_type": timer.event_type,
            "due_at": format_time(timer.due_at),
            "recurring": timer.is_recurring,
            "error": timer.error,
        })
    };
    Output::new(text, timers.iter().map(to_json).collect())
}
