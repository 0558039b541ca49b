//! `outbox jobs`.

use clap::Subcommand;
use outbox_runtime::admin::{
    AdminError,
    unstable::jobs::{self, JobInfo},
};
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    error::CliError,
    options::{RepairArgs, example},
    output::{Output, escape, format_time, table},
    prompt::confirm,
};

#[derive(Clone, Debug, Subcommand)]
pub(super) enum JobsCommand {
    /// List the jobs and their next runs
    #[command(after_help = example("jobs list"))]
    List,
    /// Run a job now, without changing its schedule
    #[command(after_help = example(r#"jobs run report --reason "the data was corrected""#))]
    Run {
        /// Name of the job
        name: String,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Remove a job that no service declares any more
    #[command(after_help = example(r#"jobs remove report --reason "renamed to summary""#))]
    Remove {
        /// Name of the job
        name: String,
        #[command(flatten)]
        args: RepairArgs,
    },
}

pub(super) async fn run(db: &DatabaseConnection, command: &JobsCommand) -> Result<Output, CliError> {
    match command {
        JobsCommand::List => Ok(list(&jobs::list(db).await?)),
        JobsCommand::Run { name, args } => {
            jobs::find(db, name).await?;
            let outcome = "is due now, and runs in a service that declares it";
            change(name, ["run", outcome], args, jobs::run(db, name, args.audit())).await
        }
        JobsCommand::Remove { name, args } => {
            jobs::check_removal(db, name).await?;
            let outcome = "was removed. A service that still declares it restarts its schedule";
            change(name, ["remove", outcome], args, Box::pin(jobs::remove(db, name, args.audit()))).await
        }
    }
}

async fn change(
    name: &str,
    [action, outcome]: [&str; 2],
    args: &RepairArgs,
    apply: impl Future<Output = Result<(), AdminError>>,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let json = json!({ "name": name, "action": action, "dry_run": dry_run });
    let name = escape(name);
    if dry_run {
        return Ok(Output::new(format!("Would {action} job `{name}`."), json));
    }
    confirm(&format!("Really {action} job `{name}`?"), args.yes)?;
    apply.await?;
    Ok(Output::new(format!("Job `{name}` {outcome}."), json))
}

fn list(jobs: &[JobInfo]) -> Output {
    let rows = jobs.iter().map(|job| {
        let overdue = if job.is_overdue { " (overdue)" } else { "" };
        vec![job.name.clone(), format!("{}{overdue}", format_time(job.due_at))]
    });
    let text = if jobs.is_empty() { "No jobs.".to_owned() } else { table(&["JOB", "NEXT RUN"], rows) };
    let to_json =
        |job: &JobInfo| json!({ "name": job.name, "due_at": format_time(job.due_at), "overdue": job.is_overdue });
    Output::new(text, jobs.iter().map(to_json).collect())
}
