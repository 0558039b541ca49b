//! The overview: consumers and problems first, then the backlog, throughput, relays and slots.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{Query, State},
};
use maud::{Markup, html};
use outbox_runtime::{
    StoreError,
    admin::{
        self, Schema,
        repair::{Reason, Target},
        unstable::{Finding, Severity, SlotState, Status, SubscriptionInfo, Throughput, format_age},
    },
};
use serde::Deserialize;
use tokio::{sync::Mutex, time::Instant};

use super::{
    consumers as health,
    html::{badge, empty, event_count, message, number, parked_event_url, table, time, url},
    page::{Context, PageResult},
    payload::{Visibility, condition},
};

const REFRESH_SECONDS: u8 = 5;
/// Open tabs share a snapshot for this long.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Each chart costs one query.
const MAX_CONSUMER_CHARTS: usize = 11;
const CHART_BARS: u64 = 60;

#[derive(Debug, Default)]
pub(super) struct Cache(Mutex<Option<(Instant, Arc<Snapshot>)>>);

#[derive(Debug)]
struct Snapshot {
    status: Status,
    subscriptions: Vec<SubscriptionInfo>,
    findings: Vec<Finding>,
    consumers: Vec<String>,
    charts: Vec<(String, Throughput)>,
}

impl Snapshot {
    async fn take(context: &Context) -> Result<Self, StoreError> {
        let db = &context.db;
        let mut status = admin::unstable::status(db).await?;
        let subscriptions = if status.uses_feed { admin::unstable::subscriptions(db).await? } else { Vec::new() };
        // A subscription has a current backlog even if no instance is running to report it.
        for consumer in status.consumers.iter_mut().filter(|consumer| !consumer.uses_broker) {
            let subscription = subscriptions.iter().find(|subscription| subscription.consumer == consumer.name);
            consumer.lag = subscription.map(|subscription| subscription.backlog).or(consumer.lag);
        }
        let mut findings = admin::unstable::examine_quickly(db).await?;
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        let mut charts = Vec::new();
        if status.producer_id.is_some() {
            charts.push(("Recorded in the outbox".to_owned(), admin::unstable::throughput(db, Target::Outbox).await?));
        }
        let mut consumers = Vec::new();
        if context.has(Schema::Inbox).await? {
            consumers.extend(admin::unstable::consumers(db).await?);
        }
        for name in consumers.iter().take(MAX_CONSUMER_CHARTS) {
            charts
                .push((format!("Processed by {name}"), admin::unstable::throughput(db, Target::Consumer(name)).await?));
        }
        Ok(Self { status, subscriptions, findings, consumers, charts })
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Parameters {
    #[serde(default)]
    paused: bool,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn show(
    Extension(context): Extension<Context>,
    State(cache): State<Arc<Cache>>,
    Query(Parameters { paused, reveal }): Query<Parameters>,
) -> PageResult {
    let visibility = Visibility::new(&context, reveal, "overview errors")?;
    // Each refresh would reveal new errors.
    let paused = paused || reveal;
    let mut cached = cache.0.lock().await;
    let snapshot = if let Some((_, snapshot)) = cached.as_ref().filter(|(taken_at, _)| taken_at.elapsed() < CACHE_TTL) {
        Arc::clone(snapshot)
    } else {
        let snapshot = Arc::new(Snapshot::take(&context).await?);
        Arc::clone(&cached.insert((Instant::now(), snapshot)).1)
    };
    drop(cached);
    let Snapshot { status, subscriptions, findings, consumers, charts } = &*snapshot;
    let (issues, others): (Vec<_>, Vec<_>) = findings.iter().partition(|finding| finding.severity >= Severity::Warning);
    let body = html! {
        p.muted {
            @if let Some(id) = &status.producer_id { "Producer " code { (id) } " · " }
            @if paused { a href="overview" { "Start refreshing" } }
            @else { "Refreshes every " (REFRESH_SECONDS) " seconds · " a href="overview?paused=true" { "Stop refreshing" } }
            @if context.access.may_reveal() { " · " (visibility.link(&context, "overview")) }
        }
        @if issues.is_empty() { p.notice.good { strong { "Healthy." } " No problems were found." } }
        @else { p.notice.warning { strong { "Needs attention." } " " a href="#findings" { "Show the findings (" (issues.len()) ")" } } }
        @if !consumers.is_empty() { h2 #consumers { "Consumers" } (consumer_table(status, consumers)) }
        (summary(status, subscriptions))
        @if !issues.is_empty() { h2 #findings { "Findings" } }
        @for finding in issues { (issue(&context, finding, visibility)) }
        h2 { "Throughput" }
        div.charts { @for (title, throughput) in charts { (chart(title, throughput)) } }
        @if status.uses_broker() {
            h2 #relays { "Relays" }
            @if status.has_relay_beside_feed {
                p.muted {
                    @if let Some(since) = status.relay_since { "Relays publish the events recorded since " (time(since)) ". " }
                    "Their backlog does not delay the " a href="subscriptions" { "consumers of the feed" } "."
                }
            }
            (relays(status))
        }
        @if status.debezium_slot.is_some() { h2 #slots { "Replication slot" } (slots(status)) }
        h2 #checks { "Other checks" }
        (table(&["Result", "Check", "Details"], &html! {
            @for finding in others {
                tr {
                    td { (if finding.severity == Severity::Good { badge("good", "passed") } else { badge("note", "note") }) }
                    td { (finding.subject) }
                    td { (condition(&context, finding, visibility)) @if !finding.remedy.is_empty() { p.muted { (message(&finding.remedy)) } } }
                }
            }
        }))
        p.muted { code { "outbox doctor" } " also reports the disk use and checks the log." }
    };
    Ok(context.refreshing_page("overview", "Overview", (!paused).then_some(REFRESH_SECONDS), &body))
}

fn issue(context: &Context, finding: &Finding, visibility: Visibility) -> Markup {
    let (tone, label) =
        if finding.severity == Severity::Problem { ("problem", "Problem") } else { ("warning", "Warning") };
    let link = match finding.subject {
        "quarantine" | "consumers" => Some(("parked", "Open the parked events")),
        "broker" | "transport" => Some(("events?state=unpublished", "Show unpublished events")),
        "sagas" => Some(("sagas?phase=stuck", "Show stuck sagas")),
        "subscriptions" => Some(("subscriptions", "Show the subscriptions")),
        "relays" => Some(("#relays", "Show the relays")),
        "consumer health" => Some(("#consumers", "Show the consumers")),
        "slots" => Some(("#slots", "Show the slots")),
        _ => None,
    };
    html! {
        div.notice.(tone) {
            p { strong { (label) ": " } (condition(context, finding, visibility)) }
            p {
                @if let Some((consumer, id)) = &finding.parked_event {
                    a href=(parked_event_url(consumer, *id)) { "Open the event" } " · "
                } @else if let Some((href, text)) = link { a href=(href) { (text) } " · " }
                span.muted { (message(&finding.remedy)) }
            }
        }
    }
}

fn summary(status: &Status, subscriptions: &[SubscriptionInfo]) -> Markup {
    let tile = |label: &str, value: String, href: &str, is_problem: bool| {
        html! { a.tile.problem[is_problem] href=(href) { span.muted { (label) } strong { (value) } } }
    };
    let count = |label, count: u64, href| tile(label, number(count), href, count > 0);
    let backlog = &status.backlog;
    let in_consumers = |reasons: &[Reason]| -> u64 {
        let groups =
            status.parked.iter().filter(|parked| parked.reason.as_ref().is_some_and(|reason| reasons.contains(reason)));
        groups.map(|parked| parked.events).sum()
    };
    let quarantined = backlog.quarantined + in_consumers(&[Reason::Quarantined, Reason::SequenceConflict]);
    let retried_by_consumers = in_consumers(&[Reason::Failing, Reason::Unavailable]);
    let retrying_url =
        if retried_by_consumers == 0 && backlog.retrying() > 0 { "events?state=retrying" } else { "parked" };
    let largest_backlog = subscriptions.iter().map(|subscription| subscription.backlog).max().unwrap_or(0);
    let oldest_unread = subscriptions.iter().filter_map(|subscription| subscription.oldest).max();
    let pending = format!("{}{}", if backlog.is_estimated { "≈ " } else { "" }, number(backlog.pending));
    let pending_label = if status.has_relay_beside_feed { "Pending for the broker" } else { "Pending events" };
    html! {
        div.tiles {
            @if status.uses_feed {
                (tile("Largest backlog", number(largest_backlog), "subscriptions", false))
                (tile("Oldest unread", oldest_unread.map_or("–".into(), format_age), "subscriptions", false))
            }
            @if status.producer_id.is_some() && !status.uses_only_feed() && !status.only_consumes {
                (tile(pending_label, pending, "events?state=unpublished", false))
                (tile("Oldest pending", backlog.oldest.map_or("–".into(), format_age), "events?state=unpublished", false))
            }
            (count("Retrying", backlog.retrying() + retried_by_consumers, retrying_url))
            (count("Quarantined", quarantined, "parked"))
            (count("Parked by consumers", status.parked.iter().map(|parked| parked.events).sum(), "parked"))
            (count("Stuck sagas", status.sagas.iter().map(|saga| saga.stuck).sum(), "sagas?phase=stuck"))
        }
    }
}

fn chart(title: &str, Throughput { window, by_age, .. }: &Throughput) -> Markup {
    let step = window.as_secs().div_ceil(CHART_BARS).max(1);
    let bars = window.as_secs().div_ceil(step).max(1);
    let count = |bar: u64| by_age.range(bar * step..(bar + 1) * step).map(|(_, events)| events).sum::<u64>();
    let peak = (0..bars).map(count).max().unwrap_or(0);
    let total = event_count(by_age.values().sum());
    html! {
        figure.chart {
            figcaption { (title) span.muted { (total) } }
            svg viewBox={ "0 0 " (bars * 10) " 100" } preserveAspectRatio="none" role="img" aria-label=(total) {
                @for (bar, events) in (0..bars).map(|bar| (bar, count(bar))).filter(|(_, events)| *events > 0) {
                    @let height = (events * 100).div_ceil(peak);
                    rect x=((bars - 1 - bar) * 10 + 1) y=(100 - height) width="8" height=(height) {
                        title { (event_count(events)) }
                    }
                }
            }
            div.axis.muted {
                span { (format_age(*window)) " ago" }
                span { "peak " (number(peak)) " per " (format_age(Duration::from_secs(step))) }
                span { "now" }
            }
        }
    }
}

fn relays(status: &Status) -> Markup {
    if status.relays.is_empty() {
        return match &status.debezium_slot {
            Some(_) => empty("Debezium publishes this outbox", "Its replication slot shows its progress."),
            None => empty("No relay is running", "Events wait in the outbox until a relay starts."),
        };
    }
    // The stylesheet has six colours.
    let colour = |relay: &str| {
        status.relays.iter().position(|known| known.relay == relay).map(|index| format!("c{}", index % 6))
    };
    html! {
        div.lanes role="img" aria-label="Lanes by relay" {
            @for lane in &status.lanes {
                @let owner = lane.relay.as_deref();
                span.lane.(owner.and_then(colour).unwrap_or_default()) title={ "Lane " (lane.lane) ": " (owner.unwrap_or("unclaimed")) } {}
            }
        }
        (table(&["Relay", "State", "Lanes", "Started"], &html! {
            @for relay in &status.relays {
                tr {
                    td { span.lane.(colour(&relay.relay).unwrap_or_default()) {} " " code { (relay.relay) } }
                    td {
                        @if !relay.is_live { (badge("warning", "expired")) }
                        @else if relay.is_standby { (badge("warning", "standby")) }
                        @else if relay.error.is_some() { (badge("problem", "failing")) }
                        @else { (badge("good", "live")) }
                    }
                    td { (relay.lanes) " of " (status.lanes.len()) }
                    td { (format_age(relay.age)) " ago" }
                }
            }
        }))
    }
}

fn consumer_table(status: &Status, consumers: &[String]) -> Markup {
    let rows = html! {
        @for name in consumers {
            @let parked: Vec<_> = status.parked.iter().filter(|parked| parked.consumer == *name).collect();
            tr {
                @if let Some(consumer) = status.consumers.iter().find(|consumer| consumer.name == *name) {
                    td { a href=(url("consumer", &[("name", name)])) { (health::names(consumer)) } }
                    (health::summary(consumer))
                } @else {
                    td { a href=(url("parked", &[("consumer", name)])) { (name) } }
                    td.muted colspan=(health::SUMMARY.len()) { "Not expected to run" }
                }
                td { (health::parked_badges(&parked)) }
                td { (parked.iter().map(|group| group.oldest).max().map_or("–".into(), format_age)) }
            }
        }
    };
    let [kind, state, ready, lag, progress] = health::SUMMARY;
    table(&["Consumer", kind, state, ready, lag, progress, "Parked events", "Oldest"], &rows)
}

fn slots(status: &Status) -> Markup {
    let size = |bytes: u64| format!("{} MiB", number(bytes >> 20));
    let rows = html! {
        @if let Some(slot) = &status.debezium_slot {
            tr {
                td { code { (slot.name) } }
                td { (badge(if slot.state == SlotState::Active { "good" } else { "problem" }, slot.state)) }
                td { (size(slot.lag_bytes)) }
                td { (size(slot.retained_bytes)) }
                td { (slot.headroom_bytes.map_or("–".into(), size)) }
            }
        }
    };
    table(&["Slot", "State", "Lag", "Retained", "Headroom"], &rows)
}
