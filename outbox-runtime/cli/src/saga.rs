//! `outbox saga`.

use std::fmt::Write as _;

use clap::{Args, Subcommand, ValueEnum};
use outbox_runtime::{
    admin::{
        sagas::{self, BufferedEvent, SagaFilter, SagaInstance, SagaSummary},
        unstable::{shell_word, spelling},
    },
    saga::{Phase, Repair},
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    error::CliError,
    locked_schema, names,
    options::{DisplayArgs, RepairArgs, example},
    output::{Output, escape, format_elapsed, format_time, table, truncate, with_fields},
    prompt::confirm,
};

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

pub(super) async fn run(db: &DatabaseConnection, command: &SagaCommand) -> Result<Output, CliError> {
    match command {
        SagaCommand::List { name, phase, stuck, limit, after } => {
            let mut filter = SagaFilter::default();
            filter.name = name.as_deref();
            filter.phase = phase.map(to_phase);
            filter.stuck = *stuck;
            filter.after = after.as_deref().map(|after| after.split_once('/').unwrap_or((after, "")));
            list(db, &filter, *limit).await
        }
        SagaCommand::Buffered { name, key, limit } => {
            let events = sagas::buffered(db, name.as_deref(), key.as_deref(), *limit).await?;
            let mut output = buffered(&events);
            if let Some(name) = name.as_deref().filter(|_| events.is_empty()) {
                output.add_hints(spelling::of_saga(db, name, key.as_deref()).await?);
            }
            Ok(output)
        }
        SagaCommand::Show { instance, display } => show(&find(db, instance).await?, display),
        SagaCommand::Retry { instance, args } => repair(db, &find(db, instance).await?, Repair::Retry, args).await,
        SagaCommand::Abort { instance, args } => repair(db, &find(db, instance).await?, Repair::Abort, args).await,
        SagaCommand::Abandon { instance, args } => repair(db, &find(db, instance).await?, Repair::Abandon, args).await,
        SagaCommand::Resolve { instance, step, args } => {
            let instance = find(db, instance).await?;
            let current = instance.progress.step();
            if current != step {
                return Err(format!("cannot resolve step `{step}`: the saga is at step `{current}`").into());
            }
            repair(db, &instance, Repair::Resolve, args).await
        }
    }
}

fn to_phase(phase: SagaPhase) -> Phase {
    match phase {
        SagaPhase::Running => Phase::Running,
        SagaPhase::Compensating => Phase::Compensating,
        SagaPhase::Completed => Phase::Completed,
        SagaPhase::Compensated => Phase::Compensated,
        SagaPhase::Abandoned => Phase::Abandoned,
    }
}

async fn find(db: &DatabaseConnection, InstanceArgs { name, key }: &InstanceArgs) -> Result<SagaInstance, CliError> {
    if let Some(instance) = sagas::find(db, name, key).await? {
        return Ok(instance);
    }
    let message = format!("saga `{name}` has no instance with key `{key}`; see `outbox saga list`");
    Err(names::with_causes(message, spelling::of_saga(db, name, Some(key.as_str())).await?))
}

async fn list(db: &DatabaseConnection, filter: &SagaFilter<'_>, limit: u32) -> Result<Output, CliError> {
    let mut instances = sagas::list(db, filter, limit).await?;
    for instance in &mut instances {
        instance.stuck_reason = instance.stored_reason.as_ref().map(|reason| reason.redacted(None));
    }
    let Some(last) = instances.last() else {
        let mut output = Output::new("No matching sagas.", json!([]));
        // A misspelt name must not look like a saga without problems.
        if let Some(name) = filter.name {
            output.add_hints(spelling::of_saga(db, name, None).await?);
        }
        return Ok(output);
    };
    let rows = instances.iter().map(|SagaSummary { name, key, phase, step, stuck_reason, started_at, .. }| {
        let stuck = truncate(stuck_reason.as_deref().unwrap_or_default(), 60);
        vec![name.clone(), key.clone(), format_elapsed(*started_at), phase.to_string(), step.clone(), stuck]
    });
    let mut text = table(&["SAGA", "KEY", "AGE", "PHASE", "STEP", "STUCK"], rows);
    if instances.len() == limit as usize {
        let after = shell_word(&format!("{}/{}", last.name, last.key));
        let _ = write!(text, "\n\nNext page: --after {}", escape(&after));
    }
    let json = instances.iter().map(|instance| {
        json!({
            "saga": instance.name,
            "key": instance.key,
            "phase": instance.phase,
            "step": instance.step,
            "stuck_reason": instance.stuck_reason,
            "started_at": instance.started_at,
            "deadline": instance.deadline,
        })
    });
    Ok(Output::new(text, json.collect()))
}

fn buffered(events: &[BufferedEvent]) -> Output {
    if events.is_empty() {
        return Output::new("No matching buffered events.", json!([]));
    }
    let rows = events.iter().map(|BufferedEvent { name, key, event_id, event_type, deadline, last_error, .. }| {
        let error = last_error.clone().unwrap_or_default();
        vec![name.clone(), key.clone(), event_id.to_string(), event_type.clone(), format_time(*deadline), error]
    });
    let json = events.iter().map(|event| {
        json!({
            "saga": event.name,
            "key": event.key,
            "event_id": event.event_id,
            "event_type": event.event_type,
            "deadline": event.deadline,
            "last_error": event.last_error,
        })
    });
    Output::new(table(&["SAGA", "KEY", "EVENT", "TYPE", "DEADLINE", "ERROR"], rows), json.collect())
}

fn show(instance: &SagaInstance, display: &DisplayArgs) -> Result<Output, CliError> {
    let SagaInstance { name, key, progress, .. } = instance;
    let state = progress
        .state()
        .map(|state| locked_schema::visible_payload(&state.event_type, state.schema_version, &state.payload, display));
    let state = state.transpose()?;
    let stuck_reason = progress
        .stored_reason()
        .map(|reason| if display.reveal { reason.text().to_owned() } else { reason.redacted(None) });
    let fields = [
        ("saga", Some(format!("{name} {key}"))),
        ("phase", Some(progress.phase().to_string())),
        ("step", Some(progress.step().to_owned())),
        ("cause", progress.cause().map(ToString::to_string)),
        ("stuck", stuck_reason.clone()),
        ("requested", progress.requested_repair().map(|repair| repair.to_string())),
        ("deadline", instance.deadline.map(format_time)),
        ("headers", Some(json!(instance.headers).to_string())),
        ("state", state.as_ref().map(ToString::to_string)),
    ];
    let mut text = String::new();
    for (label, value) in fields {
        if let Some(value) = value {
            let _ = writeln!(text, "{label:<11}{}", escape(&value));
        }
    }
    let rows = progress
        .history()
        .iter()
        .map(|entry| vec![format_time(entry.at), entry.phase.to_string(), entry.step.clone(), entry.description()]);
    let _ = write!(text, "\n{}", table(&["TIME", "PHASE", "STEP", "CHANGE"], rows));
    let details = [
        ("stuck_reason", json!(stuck_reason)),
        ("headers", json!(instance.headers)),
        ("state", json!(state)),
        ("history", json!(progress.history())),
    ];
    Ok(Output::new(text, with_fields(to_json(instance), details)))
}

async fn repair(
    db: &DatabaseConnection,
    instance: &SagaInstance,
    repair: Repair,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    sagas::check(instance, repair, args.audit())?;
    let SagaInstance { name, key, progress, .. } = instance;
    let subject =
        format!("{repair} saga `{name}` with key `{key}`, {} at step `{}`", progress.phase(), progress.step());
    let dry_run = args.mode.dry_run;
    let text = if dry_run {
        format!("Would {subject}.")
    } else {
        confirm(&format!("Really {subject}?"), args.yes)?;
        sagas::repair(db, instance, repair, args.audit()).await?;
        if repair == Repair::Abandon {
            format!("Abandoned saga `{name}` with key `{key}`. Its steps were not compensated.")
        } else {
            format!("A consumer will {subject}. Check the result with `outbox saga show NAME KEY`.")
        }
    };
    Ok(Output::new(escape(&text), json!({ "saga": name, "key": key, "repair": repair, "dry_run": dry_run })))
}

fn to_json(instance: &SagaInstance) -> Value {
    let progress = &instance.progress;
    json!({
        "saga": instance.name,
        "key": instance.key,
        "phase": progress.phase(),
        "step": progress.step(),
        "cause": progress.cause(),
        "requested_repair": progress.requested_repair(),
        "started_at": instance.started_at,
        "deadline": instance.deadline,
    })
}
