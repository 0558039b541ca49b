//! `outbox quarantine`: of a relay, or with `--consumer` of a consumer.

use std::{fmt::Write as _, io::Read as _, path::Path};

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    answer::{Answer, Failure, instant, short, since, table, with},
    args::{Quarantine, Signed, Which},
    payload::shown,
    repair::confirm,
};
use crate::{
    admin,
    admin::{
        parked,
        parked::{ParkedEvent, Reason, Trial},
        quarantine,
        quarantine::{By, QuarantinedEvent, RepairError},
    },
};

pub(super) async fn quarantine(db: &DatabaseConnection, command: Quarantine) -> Result<Answer, Failure> {
    match command {
        Quarantine::List { consumer, page } => {
            let stuck = list(db, consumer.as_deref(), page.behind, page.limit).await?;
            let mut answer = listed(&stuck, page.limit);
            if stuck.is_empty() {
                let of = consumer.as_ref().map_or_else(String::new, |consumer| format!(" of consumer `{consumer}`"));
                answer.text = format!("Nothing{of} waits for a repair.{}", others(db, consumer.as_deref()).await?);
            }
            Ok(answer)
        }
        Quarantine::Show { which, reveal } => Ok(show(&find(db, &which).await?, reveal.reveal)),
        Quarantine::Retry { which, dry } => {
            let stuck = find(db, &which).await?;
            if stuck.reason == Reason::Gap.to_string() {
                let why = stuck.error.as_deref().unwrap_or_default();
                return Err(format!(
                    "trying again does not help: {why}. `replay` sends it once more, `accept-gap` goes on without it"
                )
                .into());
            }
            if dry.dry_run {
                try_out(db, &which, Trial::Retry).await?;
            } else {
                match &which.consumer {
                    None => quarantine::retry(db, which.event_id).await?,
                    Some(consumer) => parked::retry(db, consumer, which.event_id).await?,
                }
            }
            let mut answer = done(&stuck, "tried again", dry.dry_run);
            answer.text.push_str(" Look again in some seconds.");
            Ok(answer)
        }
        Quarantine::Replace { which, payload, signed } => replace(db, &which, &payload, &signed).await,
        Quarantine::Skip { which, signed } => {
            by(&signed).check()?;
            let stuck = find(db, &which).await?;
            // Before anybody is asked.
            try_out(db, &which, Trial::Skip).await?;
            if !signed.dry.dry_run {
                let question = format!("Skip {}? Its effect will never happen.", stuck.name());
                confirm(&question, signed.yes)?;
                match &which.consumer {
                    None => quarantine::skip(db, which.event_id, by(&signed)).await?,
                    Some(consumer) => parked::skip(db, consumer, which.event_id, by(&signed)).await?,
                }
            }
            Ok(done(&stuck, "skipped", signed.dry.dry_run))
        }
        Quarantine::AcceptGap { event_id, consumer, signed } => {
            by(&signed).check()?;
            let which = Which { event_id, consumer: Some(consumer.clone()) };
            let stuck = find(db, &which).await?;
            if signed.dry.dry_run {
                try_out(db, &which, Trial::AcceptGap).await?;
            } else {
                let why = stuck.error.as_deref().unwrap_or("nothing is missing");
                let question = format!("Go on at {}, though {why}?", stuck.name());
                confirm(&question, signed.yes)?;
                parked::accept_gap(db, &consumer, event_id, by(&signed)).await?;
            }
            Ok(done(&stuck, "handed on, gap accepted", signed.dry.dry_run))
        }
    }
}

async fn replace(db: &DatabaseConnection, which: &Which, file: &Path, signed: &Signed) -> Result<Answer, Failure> {
    by(signed).check()?;
    let stuck = find(db, which).await?;
    let mut text = String::new();
    if file == Path::new("-") {
        std::io::stdin().read_to_string(&mut text)?;
    } else {
        text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    let payload: Value =
        serde_json::from_str(&text).map_err(|error| format!("{} holds no JSON: {error}", file.display()))?;
    // Before anybody is asked, and in a dry run too.
    quarantine::current_json(&stuck.event_type, payload.clone()).map_err(|error| match error {
        RepairError::Unlinked(ty) => format!(
            "this program does not know the type `{ty}`, so it cannot check the payload: run `replace` with the service's own \
             program, where this command line is mounted"
        )
        .into(),
        error => Failure::from(error),
    })?;
    if signed.dry.dry_run {
        try_out(db, which, Trial::Replace).await?;
    } else {
        let question = format!("Replace the payload of {}?", stuck.name());
        confirm(&question, signed.yes)?;
        match &which.consumer {
            None => quarantine::replace_json(db, which.event_id, payload, by(signed)).await?,
            Some(consumer) => parked::replace_json(db, consumer, which.event_id, payload, by(signed)).await?,
        }
    }
    Ok(done(&stuck, "given another payload", signed.dry.dry_run))
}

/// A dry run promises nothing that would be refused.
async fn try_out(db: &DatabaseConnection, which: &Which, trial: Trial) -> Result<(), RepairError> {
    match &which.consumer {
        None => Ok(()),
        Some(consumer) => parked::try_out(db, consumer, which.event_id, trial).await,
    }
}

fn by(signed: &Signed) -> By<'_> {
    By { who: &signed.who, why: &signed.why }
}

/// An event that waits for a repair, of whichever side.
struct Stuck {
    event_id: Uuid,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_sequence: i64,
    event_type: String,
    schema_version: u16,
    payload: Value,
    reason: String,
    attempts: u32,
    error: Option<String>,
    since: DateTime<Utc>,
}

impl Stuck {
    fn name(&self) -> String {
        format!(
            "{} (`{}`, number {} of {} {})",
            self.event_id, self.event_type, self.aggregate_sequence, self.aggregate_type, self.aggregate_id
        )
    }

    fn json(&self) -> Value {
        json!({
            "event_id": self.event_id,
            "event_type": self.event_type,
            "schema_version": self.schema_version,
            "aggregate_type": self.aggregate_type,
            "aggregate_id": self.aggregate_id,
            "aggregate_sequence": self.aggregate_sequence,
            "reason": self.reason,
            "attempts": self.attempts,
            "error": self.error,
            "since": instant(self.since),
        })
    }
}

async fn list(
    db: &DatabaseConnection,
    consumer: Option<&str>,
    behind: Option<Uuid>,
    limit: u32,
) -> Result<Vec<Stuck>, Failure> {
    Ok(match consumer {
        None => quarantine::list(db, behind, limit).await?.into_iter().map(Stuck::from).collect(),
        Some(consumer) => parked::list(db, consumer, behind, limit).await?.into_iter().map(Stuck::from).collect(),
    })
}

/// A consumer whose name is mistyped has nothing either.
async fn others(db: &DatabaseConnection, than: Option<&str>) -> Result<String, Failure> {
    let mut others: Vec<_> = admin::status(db).await?.parked.into_iter().map(|parked| parked.consumer).collect();
    others.dedup();
    others.retain(|other| Some(other.as_str()) != than);
    if others.is_empty() {
        return Ok(String::new());
    }
    Ok(format!(" Consumers have parked events. With --consumer: {}.", others.join(", ")))
}

async fn find(db: &DatabaseConnection, which: &Which) -> Result<Stuck, Failure> {
    let found = match &which.consumer {
        None => quarantine::find(db, which.event_id).await?.map(Stuck::from),
        Some(consumer) => {
            // The list begins behind an id.
            let before = Uuid::from_u128(which.event_id.as_u128().saturating_sub(1));
            parked::list(db, consumer, Some(before), 1).await?.into_iter().next().map(Stuck::from)
        }
    };
    if let Some(stuck) = found.filter(|stuck| stuck.event_id == which.event_id) {
        return Ok(stuck);
    }
    let hint = match &which.consumer {
        None => "look at `events show` for where it stands.",
        Some(_) => "perhaps it was applied meanwhile, or only waits behind another event of its aggregate.",
    };
    let others = others(db, which.consumer.as_deref()).await?;
    Err(format!("event {} does not wait for a repair: {hint}{others}", which.event_id).into())
}

fn listed(stuck: &[Stuck], limit: u32) -> Answer {
    let rows = stuck.iter().map(|event| {
        vec![
            event.event_id.to_string(),
            since(event.since),
            event.event_type.clone(),
            format!("{} {}", event.aggregate_type, event.aggregate_id),
            event.attempts.to_string(),
            event.reason.clone(),
            event.error.as_deref().map(|error| short(error, 60)).unwrap_or_default(),
        ]
    });
    let mut text = table(&["EVENT", "SINCE", "TYPE", "AGGREGATE", "TRIED", "REASON", "ERROR"], rows);
    match stuck.last() {
        None => "Nothing waits for a repair.".clone_into(&mut text),
        Some(last) if stuck.len() == limit as usize => {
            let _ = write!(text, "\n\nThere may be more: --behind {}", last.event_id);
        }
        Some(_) => {}
    }
    Answer::new(text, stuck.iter().map(Stuck::json).collect())
}

fn show(stuck: &Stuck, reveal: bool) -> Answer {
    let payload = shown(&stuck.event_type, stuck.schema_version, &stuck.payload, reveal);
    let text = format!(
        "event       {}\ntype        {} version {}\naggregate   {} {}, number {}\nreason      {}\ntried       {} times\n\
         since       {} ({} ago)\nerror       {}\npayload\n{payload:#}",
        stuck.event_id,
        stuck.event_type,
        stuck.schema_version,
        stuck.aggregate_type,
        stuck.aggregate_id,
        stuck.aggregate_sequence,
        stuck.reason,
        stuck.attempts,
        instant(stuck.since),
        since(stuck.since),
        stuck.error.as_deref().unwrap_or("none"),
    );
    Answer::new(text, with(stuck.json(), [("payload", payload)]))
}

fn done(stuck: &Stuck, what: &str, is_dry: bool) -> Answer {
    let text =
        if is_dry { format!("{} would be {what}.", stuck.name()) } else { format!("{} is {what}.", stuck.name()) };
    Answer::new(text, json!({ "event_id": stuck.event_id, "done": !is_dry, "what": what }))
}

impl From<QuarantinedEvent> for Stuck {
    fn from(event: QuarantinedEvent) -> Self {
        Self {
            event_id: event.event_id,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            aggregate_sequence: event.aggregate_sequence,
            event_type: event.event_type,
            schema_version: event.schema_version,
            payload: event.payload,
            reason: if event.is_replaced { "rejected, and its replacement too" } else { "rejected" }.into(),
            attempts: event.attempts,
            error: event.error,
            since: event.since,
        }
    }
}

/// Where nothing has failed.
fn what_is_missing(event: &ParkedEvent) -> Option<String> {
    match event.reason {
        Reason::Gap => Some(missing(event.applied.unwrap_or(0).saturating_add(1), event.aggregate_sequence - 1)),
        Reason::NewerVersion => Some("it waits for a newer consumer, and then goes on by itself".to_owned()),
        _ => None,
    }
}

fn missing(first: i64, last: i64) -> String {
    match last - first {
        0 => format!("number {first} of its aggregate has not come"),
        1.. => format!("numbers {first} to {last} of its aggregate have not come"),
        // It came meanwhile.
        _ => "it is about to go on".to_owned(),
    }
}

impl From<ParkedEvent> for Stuck {
    fn from(event: ParkedEvent) -> Self {
        let error = event.error.clone().or_else(|| what_is_missing(&event));
        Self {
            event_id: event.event_id,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            aggregate_sequence: event.aggregate_sequence,
            event_type: event.event_type,
            schema_version: event.schema_version,
            payload: event.payload,
            reason: event.reason.to_string(),
            attempts: event.attempts,
            error,
            since: event.since,
        }
    }
}
