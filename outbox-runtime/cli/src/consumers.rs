//! `outbox consumers`.

use std::{fmt::Write as _, time::Duration};

use outbox_runtime::admin::{self, AdminError, ConsumerHealth};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    args::{ConsumerArgs, ConsumersCommand},
    error::CliError,
    output::{Output, escape, format_age, table, with_fields},
    prompt::confirm,
};

pub(super) async fn run(db: &DatabaseConnection, command: &ConsumersCommand) -> Result<Output, CliError> {
    let consumers = admin::consumer_health(db).await?;
    let (verb, ConsumerArgs { name, args }) = match command {
        ConsumersCommand::List if consumers.is_empty() => return Ok(Output::new("No consumers.", json!([]))),
        ConsumersCommand::List => return Ok(Output::new(to_text(&consumers), to_json(&consumers))),
        ConsumersCommand::Pause(args) => ("pause", args),
        ConsumersCommand::Resume(args) => ("resume", args),
        ConsumersCommand::Retire(args) => ("retire", args),
    };
    args.audit().validate()?;
    let found = consumers.iter().find(|consumer| consumer.name == *name);
    let consumer = found.ok_or_else(|| AdminError::UnknownConsumer(name.clone()))?;
    if matches!(command, ConsumersCommand::Retire(_)) && !consumer.instances.is_empty() {
        return Err(AdminError::ConsumerRunning(name.clone()).into());
    }
    let json = json!({ "consumer": name, "action": verb, "dry_run": args.mode.dry_run });
    if args.mode.dry_run {
        return Ok(Output::new(format!("Would {verb} consumer `{name}`."), json));
    }
    confirm(&format!("Really {verb} consumer `{name}`?"), args.yes)?;
    let is_changed = match command {
        ConsumersCommand::Pause(_) => admin::pause_consumer(db, name, args.audit()).await?,
        ConsumersCommand::Resume(_) => admin::resume_consumer(db, name, args.audit()).await?,
        _ => admin::retire_consumer(db, name, args.audit()).await.map(|()| true)?,
    };
    let text = if is_changed { format!("Consumer `{name}` is {verb}d.") } else { format!("Nothing to {verb}.") };
    Ok(Output::new(text, with_fields(json, [("changed", is_changed.into())])))
}

pub(super) fn to_text(consumers: &[ConsumerHealth]) -> String {
    let rows = consumers.iter().map(|consumer| {
        let duration = consumer.stopped_for.map_or_else(String::new, |time| format!(" for {}", format_age(time)));
        vec![
            consumer.name.clone(),
            format!("{}{duration}", consumer.state),
            format!("{} of {}", consumer.ready_instances(), consumer.instances.len()),
            consumer.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            consumer.last_progress.map_or_else(|| "-".to_owned(), |age| format!("{} ago", format_age(age))),
        ]
    });
    let mut text = table(&["CONSUMER", "STATE", "READY", "LAG", "PROGRESS"], rows);
    for ConsumerHealth { name, instances, paused_for, last_error, has_lost_messages, .. } in consumers {
        let name = escape(name);
        if let Some(time) = paused_for {
            let _ = write!(text, "\n\nConsumer `{name}` has been paused for {}.", format_age(*time));
        }
        if let Some(problem) = instances.iter().find_map(|instance| instance.problem.as_ref()) {
            let _ = write!(text, "\n\nAn instance of `{name}` is not ready: {}", escape(problem));
        }
        if let Some((age, error)) = last_error {
            let _ = write!(text, "\n\nLast error of `{name}`, {} ago: {}", format_age(*age), escape(error));
        }
        if *has_lost_messages {
            let _ =
                write!(text, "\n\nThe broker has dropped messages that `{name}` had not read; run `outbox verify`.");
        }
    }
    text
}

pub(super) fn to_json(consumers: &[ConsumerHealth]) -> Value {
    let seconds = |age: Duration| age.as_secs_f64();
    let entries = consumers.iter().map(|consumer| {
        json!({
            "consumer": consumer.name,
            "state": consumer.state.to_string(),
            "instances": consumer.instances.iter().map(|instance| json!({
                "id": instance.id,
                "state": instance.state.to_string(),
                "problem": instance.problem,
                "age_seconds": seconds(instance.age),
            })).collect::<Vec<_>>(),
            "stopped_seconds": consumer.stopped_for.map(seconds),
            "paused_seconds": consumer.paused_for.map(seconds),
            "lag": consumer.lag,
            "last_progress_seconds": consumer.last_progress.map(seconds),
            "last_error": consumer.last_error.as_ref().map(|(_, error)| error),
            "last_error_seconds": consumer.last_error.as_ref().map(|(age, _)| seconds(*age)),
            "lost_messages": consumer.has_lost_messages,
        })
    });
    entries.collect()
}
