//! `outbox verify`.

use std::{fmt::Write as _, time::Duration};

use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{
        self, Schema,
        verify::{EventState, Report, Verdict, Verify},
    },
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::{
    args::VerifyArgs,
    broker::{self, Connect},
    consumers::progress_json,
    databases::{self, DEFAULT_CONNECTIONS},
    error::{CliError, EXIT_INCONCLUSIVE, EXIT_PROBLEMS_FOUND, error_chain},
    names,
    output::{Output, escape, plural, table, with_fields},
    prompt::confirm,
};

/// Longer than the connect timeout, whose error is more specific.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// `db` is the consumer's database. An unavailable outbox is left out if there are others.
pub(super) async fn run(
    db: &DatabaseConnection,
    args: &VerifyArgs,
    publishers: &[(String, BoxPublisher)],
) -> Result<Output, CliError> {
    let urls = databases::split_urls(&args.outboxes);
    let (mut outboxes, mut unavailable) = (Vec::new(), Vec::new());
    match urls.as_slice() {
        [] => outboxes.push(db.clone()),
        [url] => outboxes.push(databases::connect(databases::options(url, DEFAULT_CONNECTIONS)).await?),
        // Outboxes are read one after another, so only one needs connections.
        several => {
            for shard in databases::open(several, DEFAULT_CONNECTIONS, Some(Duration::from_secs(1))).await? {
                match timeout(CHECK_TIMEOUT, admin::check_schema(&shard.db, Schema::Outbox)).await {
                    Ok(Ok(())) => outboxes.push(shard.db),
                    Ok(Err(error)) => unavailable.push((shard.name, error_chain(&error))),
                    Err(_) => unavailable.push((shard.name, format!("no response within {CHECK_TIMEOUT:?}"))),
                }
            }
        }
    }
    let (mut notes, mut entries) = (String::new(), Vec::new());
    for (name, error) in &unavailable {
        let _ = write!(notes, "\nOutbox {} is unavailable, and was not verified: {}", escape(name), escape(error));
        entries.push(json!({ "database": name, "error": error }));
    }
    if outboxes.is_empty() {
        let causes: Vec<_> = unavailable.iter().map(|(name, error)| format!("{name}: {error}")).collect();
        return Err(format!("cannot read any outbox: {}", causes.join("; ")).into());
    }
    let mut output = Box::pin(run_on(db, &outboxes, args, publishers, unavailable.is_empty())).await?;
    output.text.push_str(&notes);
    output.json = with_fields(output.json, [("unavailable_outboxes", entries.into())]);
    Ok(output)
}

async fn run_on(
    db: &DatabaseConnection,
    outboxes: &[DatabaseConnection],
    args: &VerifyArgs,
    publishers: &[(String, BoxPublisher)],
    has_all_outboxes: bool,
) -> Result<Output, CliError> {
    if args.repair && args.broker.to.is_empty() {
        return Err(CliError::Usage("--repair requires a broker; pass --to or set OUTBOX_BROKER_URL".into()));
    }
    names::check_consumer(db, &args.consumer).await?;
    // A repair verifies again, so a confirmed one needs no separate pass.
    if !(args.repair && args.yes) {
        let report = verify(outboxes.iter().cloned().fold(configure(db, args), Verify::outbox)).await?;
        let missing = report.count(EventState::Missing);
        if !args.repair || missing == 0 {
            return Ok(describe(&args.consumer, &report, has_all_outboxes));
        }
        let events = plural(missing, "missing event", "missing events");
        confirm(&format!("Redeliver {events} to the consumer?"), false)?;
    }
    let mut repair = configure(db, args);
    for outbox in outboxes {
        let publisher = broker::publisher(outbox, &args.broker, publishers, Connect::Immediately).await?;
        repair = repair.repair_outbox(outbox.clone(), publisher);
    }
    Ok(describe(&args.consumer, &verify(repair).await?, has_all_outboxes))
}

fn configure(db: &DatabaseConnection, args: &VerifyArgs) -> Verify {
    let verify = Verify::new(db.clone(), &args.consumer).grace(args.grace);
    args.aggregate_types.iter().fold(verify, Verify::aggregate_type)
}

async fn verify(verify: Verify) -> Result<Report, CliError> {
    let bar = ProgressBar::new(0);
    let progress_bar = bar.clone();
    let verify = verify.on_progress(move |progress| {
        progress_bar.set_length(progress.total.max(progress.sequences));
        progress_bar.set_position(progress.sequences);
    });
    let report = verify.run().await;
    bar.finish_and_clear();
    Ok(report?)
}

fn explain(state: EventState) -> &'static str {
    match state {
        EventState::Missing => "published, but not received. If the consumer has caught up, use --repair",
        EventState::Unrecoverable => "missing, and deleted from the log. Apply their changes manually",
        EventState::Passed => "lost before the consumer joined their aggregates. A projection needs a rebuild",
        EventState::Ahead => "applied, but unknown to the outbox. Was the producer restored from a backup?",
        EventState::Conflict => "parked because their numbers were already used. Was the producer restored?",
        EventState::Unverified => "their records have expired, or Debezium or the consumer is not reading",
        EventState::Parked => "received, but not applied. See `outbox quarantine list`",
        EventState::Waiting => "unpublished, queued or recent",
        EventState::BeforeStart => "older than the consumer's start",
        _ => "",
    }
}

fn describe(consumer: &str, report: &Report, has_all_outboxes: bool) -> Output {
    let (verdict, summary, exit_code) = match report.verdict() {
        Verdict::Complete if has_all_outboxes => ("complete", "has lost no events", 0),
        Verdict::Complete | Verdict::Inconclusive => {
            ("inconclusive", "could not be verified completely", EXIT_INCONCLUSIVE)
        }
        _ => ("problems", "does not match its outboxes", EXIT_PROBLEMS_FOUND),
    };
    let mut text = String::new();
    if !report.ranges.is_empty() {
        let rows = report.ranges.iter().map(|range| {
            vec![range.state.to_string(), range.ordering_key.clone(), range.first.to_string(), range.last.to_string()]
        });
        let _ = write!(text, "{}\n\n", table(&["STATE", "SEQUENCE", "FIRST", "LAST"], rows));
    }
    let _ = write!(text, "`{consumer}` {summary}. Compared {}.", plural(report.sequences, "sequence", "sequences"));
    for (state, count) in &report.events {
        let _ = write!(text, "\n{count} {state}: {}", explain(*state));
    }
    if let Some(progress) = &report.progress {
        let _ = write!(text, "\nVerify it again once it has caught up. Progress: {}", escape(&progress.to_string()));
    }
    if !report.unread_types.is_empty() {
        let types = names::format_list(&report.unread_types);
        let _ = write!(text, "\nNever received, and not verified: {types}. List its types with --aggregate-type.");
    }
    if !report.other_producers.is_empty() {
        let producers = names::format_list(&report.other_producers);
        let _ = write!(text, "\nOther producers, not verified: {producers}. Add them with --outbox.");
    }
    if report.redelivered > 0 {
        let events = plural(report.redelivered, "event", "events");
        let _ = write!(text, "\nRedelivered {events}. Verify again once the consumer has caught up.");
    }
    let events: Map<String, Value> =
        report.events.iter().map(|(state, count)| (state.to_string(), json!(count))).collect();
    let ranges = report.ranges.iter().map(|range| {
        let state = range.state.to_string();
        json!({ "state": state, "ordering_key": range.ordering_key, "first": range.first, "last": range.last })
    });
    let json = json!({
        "consumer": consumer,
        "verdict": verdict,
        "sequences": report.sequences,
        "events": events,
        "ranges": ranges.collect::<Value>(),
        "unread_types": report.unread_types,
        "other_producers": report.other_producers,
        "progress": report.progress.as_ref().map(progress_json),
        "redelivered": report.redelivered,
    });
    Output { exit_code, ..Output::new(text, json) }
}
