//! Finding and repairing stuck events and sagas.

use outbox_runtime::transport::PublishError;
use outbox_test_support::{
    Kind, TestDb,
    consumer::until,
    fixtures,
    proxy::Wiretap,
    publisher::{Failing, Recorder},
    relay::{fast_relay, save_orders},
    saga::{Orchestrator, saga, wait_for},
};

use super::*;

#[databases(sqlite, postgres, mariadb)]
async fn invalid_repairs_are_refused_and_a_valid_payload_unblocks_the_aggregate(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    site.get("reader", "overview").await.assert(200, "Open the parked events");
    site.get("reader", &format!("parked-event?consumer=billing&id={id}")).await.assert(200, "#2");
    let submit = async |user, action, reason, confirm, payload: &str| {
        let fields = [("action", action), ("reason", reason), ("confirm", confirm), ("payload", payload)];
        Page::fetch(site.repair(user, "billing", &id, &fields).await).await
    };
    let before = parked_events(&db).await;
    let valid = json!({ "cents": 1, "number": "", "note": "" }).to_string();
    for action in ["skip", "replace", "accept_gap"] {
        submit("admin", action, "typo", "false", &valid).await.assert(422, "confirm this repair");
        submit("admin", action, " ", "true", &valid).await.assert(422, "Enter a reason");
    }
    submit("admin", "retry", "", "false", "").await.assert(422, "Enter a reason");
    submit("operator", "replace", "typo", "true", &valid).await.assert(403, "");
    submit("admin", "replace", "typo", "true", "{ broken").await.assert(422, "{ broken</textarea>");
    let page = submit("admin", "replace", "typo", "true", r#"{"cents":"lots","number":"","note":""}"#).await;
    let alert = page.body.split("role=\"alert\"").nth(1).unwrap().split("</p>").next().unwrap();
    assert!(alert.contains("cents"), "{alert}");
    page.assert(422, "lots&quot;");
    page.assert(422, "value=\"typo\"");
    assert_eq!((parked_events(&db).await, audit_log(&db).await), (before, vec![]));

    submit("admin", "replace", "typo", "true", &valid).await.assert(303, "");
    until(&mut billing.status, |status| status.applied == 2).await;
    assert_eq!(audit_log(&db).await, ["admin replace typo"]);
    site.get("reader", "audit").await.assert(200, "typo");
    site.get("reader", "parked").await.assert(200, "Nothing to repair");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn double_click_and_stale_form_respond_with_409(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    let stale = site.repair("admin", "billing", &id, &SKIP).await;
    let retry = site.repair("operator", "billing", &id, &[("action", "retry"), ("reason", "again")]).await;
    let (one, other) = tokio::join!(Page::fetch(retry.try_clone().unwrap()), Page::fetch(retry));
    assert_eq!([one.status.min(other.status), one.status.max(other.status)], [303, 409]);
    // The event is in the same state as before, but the form predates the retry.
    until(&mut billing.status, |status| status.quarantined == 2).await;
    Page::fetch(stale).await.assert(409, "out of date");
    assert_eq!(audit_log(&db).await, ["operator retry again"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_with_the_same_error_are_retried_together_and_gaps_are_accepted(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    billing.poison("a").await;
    billing.poison("b").await;
    let after_gap = charge("c", 3, 1);
    billing.broker.settle(&after_gap).await;
    billing.stop().await;
    let page = site.get("operator", "parked").await;
    page.assert(200, "Retry all 2");
    page.assert(200, "Sequence 1 has not arrived");
    let (path, mut fields) = super::groups::group_form(&page, "Retry all 2");
    Page::fetch(site.form("operator", &path, &fields)).await.assert(422, "Enter a reason");
    fields.push(("reason", "fixed"));
    for (status, text) in [(303, ""), (409, "value=\"fixed\"")] {
        Page::fetch(site.form("operator", &path, &fields)).await.assert(status, text);
    }
    let fields = [("action", "accept_gap"), ("reason", "lost"), ("confirm", "true")];
    let id = after_gap.context.event_id.to_string();
    Page::fetch(site.repair("operator", "billing", &id, &fields).await).await.assert(303, "");
    assert_eq!(audit_log(&db).await, ["operator retry_all fixed", "operator accept_gap lost"]);
    site.get("reader", "parked").await.assert(200, "will apply the event shortly");
    until(&mut Billing::start(&db).status, |status| (status.applied, status.quarantined) == (1, 2)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn search_and_timeline_lead_to_the_event_that_blocks_the_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let order = save_orders(&db, 1, 4).await[0].to_string();
    let decide = |event: &Envelope| {
        let is_poison = event.context.aggregate_sequence == 2 && event.event_type == "order.raised";
        if is_poison { Err(PublishError::rejected("too large")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 3).await;
    let site = Site::start(&db.conn).await;
    let ids = db.texts("SELECT CAST(event_id AS text) FROM outbox_events ORDER BY aggregate_sequence").await;
    for (query, expected) in [
        (String::new(), &[1, 2, 3, 4][..]),
        (format!("aggregate_type=order&aggregate_id={order}"), &[1, 2, 3, 4]),
        ("aggregate_type=order&aggregate_id=other".into(), &[]),
        ("event_type=order.placed".into(), &[1]),
        ("state=published".into(), &[1]),
        ("state=quarantined".into(), &[2]),
        ("state=unpublished".into(), &[2, 3, 4]),
        ("from=2020-01-01T00:00&until=2999-01-01T00:00".into(), &[1, 2, 3, 4]),
        ("until=2020-01-01T00:00".into(), &[]),
        ("from=2999-01-01T00:00".into(), &[]),
    ] {
        let page = site.get("reader", &format!("events?{query}")).await;
        let found: Vec<_> = (1..=4).filter(|sequence| page.body.contains(&ids[sequence - 1])).collect();
        assert_eq!((page.status, &*found), (200, expected), "{query}");
    }
    let blocked = site.get("reader", &format!("event?id={}", ids[3])).await;
    blocked.assert(200, &format!("parked behind <a href=\"event?id={}\"", ids[1]));
    site.get("reader", "overview").await.assert(200, "<rect");

    let skip = site.repair("operator", "", &ids[1], &SKIP).await;
    let stale = skip.try_clone().unwrap();
    Page::fetch(skip).await.assert(303, "");
    Page::fetch(stale).await.assert(409, "");
    publisher.recorder.wait_for(4).await;
    assert_eq!(audit_log(&db).await, ["operator skip ticket 7"]);
    site.get("reader", "audit").await.assert(200, " in the outbox");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn paging_lists_every_event_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 60).await;
    let site = Site::start(&db.conn).await;
    let mut path = Some("events".to_owned());
    let mut listed = Vec::new();
    while let Some(current) = path {
        let body = site.get("reader", &current).await.body;
        listed.extend(body.split("href=\"event?id=").skip(1).map(|link| link[..36].to_owned()));
        let next = body.split("class=\"button\" href=\"").nth(1);
        path = next.map(|link| link.split('"').next().unwrap().replace("&amp;", "&"));
    }
    let mut ids = db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await;
    ids.sort();
    listed.sort();
    assert_eq!(listed, ids);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stuck_saga_is_shown_and_resolved(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.fail_refund(1).await;
    let path = "saga?name=checkout&key=1";
    site.get("reader", "overview").await.assert(200, "Show stuck sagas");
    site.get("reader", "sagas?phase=stuck").await.assert(200, &path.replace('&', "&amp;"));
    let (pool, statements) = db.connect_recording().await;
    let listed = admin::sagas::list(&pool, &admin::sagas::SagaFilter::default(), 10).await.unwrap();
    assert!(listed[0].stuck_reason.is_some(), "{listed:?}");
    let sql: String = statements.try_iter().map(|statement| statement.sql).collect();
    assert!(sql.contains("outbox_consumer_sagas") && !sql.contains("record"), "{sql}");
    let page = site.get("operator", path).await;
    assert!(page.body.contains("Stuck: ") && !page.body.contains("secret"), "{page:?}");
    let fields =
        [("version", page.input("version")), ("repair", "resolve"), ("reason", "refunded"), ("confirm", "true")];
    for (count, status) in [(2, 422), (3, 422), (4, 303), (4, 409)] {
        let kept = if count > 2 && status != 303 { "value=\"refunded\"" } else { "" };
        Page::fetch(site.form("operator", path, &fields[..count])).await.assert(status, kept);
    }
    wait_for(&db.conn, 1, "compensating reserve").await;
    assert_eq!(audit_log(&db).await, ["operator saga_resolve refunded"]);

    db.run("UPDATE outbox_consumer_sagas SET record = '{' WHERE saga_key = '1'").await;
    site.get("reader", "sagas").await.assert(200, &path.replace('&', "&amp;"));
    let page = site.get("operator", path).await;
    let fields =
        [("version", page.input("version")), ("repair", "abandon"), ("reason", "corrupt"), ("confirm", "true")];
    Page::fetch(site.form("operator", path, &fields)).await.assert(303, "");
    wait_for(&db.conn, 1, "abandoned reserve").await;
    assert_eq!(audit_log(&db).await[1..], ["operator saga_abandon corrupt"]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn repair_finishes_after_the_browser_disconnects() {
    let db = TestDb::new(Kind::Postgres).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    let (tap, pool) = Wiretap::on(&db).await;
    let request = Site::start(&pool).await.repair("operator", "billing", &id, &SKIP).await;
    tap.withhold_replies(Some("INSERT INTO outbox_consumer_repairs"));
    tokio::select! {
        page = Page::fetch(request) => panic!("{page:?}"),
        () = tap.wait_for_withheld(1) => {}
    }
    // Let the server notice the disconnect.
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    tap.withhold_replies(None);
    until(&mut billing.status, |status| status.applied >= 1).await;
    assert_eq!(audit_log(&db).await, ["operator skip ticket 7"]);
}

#[tokio::test]
async fn timeline_shows_the_event_that_blocks_a_consumer() {
    let db = TestDb::new(Kind::Sqlite).await;
    let append = async |tx: &Tx| {
        for cents in [-1, 2] {
            Card::append(tx, "a".to_owned(), CardCharged { cents, number: String::new(), note: String::new() }).await?;
        }
        anyhow::Ok(())
    };
    transact(&db.conn, append).await.unwrap();
    let recorder = Recorder::new();
    let mut billing = Billing::start(&db);
    let _relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(2).await;
    let site = Site::start(&db.conn).await;
    for event in recorder.log() {
        billing.broker.settle(&event).await;
        let page = site.get("reader", &format!("event?id={}", event.context.event_id)).await;
        page.assert(200, "quarantined in billing");
        page.assert(200, "parked behind #1 in billing");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wild_sequence_is_discarded(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let wild = charge("a", i64::MAX, 1);
    billing.broker.settle(&wild).await;
    let id = wild.context.event_id.to_string();
    let page = site.get("operator", &format!("parked-event?consumer=billing&id={id}")).await;
    page.assert(200, "Events given up: 9223372036854775806.");
    let fields = [("action", "discard"), ("reason", "corrupt"), ("confirm", "true")];
    Page::fetch(site.repair("operator", "billing", &id, &fields).await).await.assert(303, "");
    assert_eq!(audit_log(&db).await, ["operator discard corrupt"]);
}

#[tokio::test]
async fn conflict_keeps_the_edit_and_the_overview_counts_a_consumers_quarantine() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    site.get("reader", "overview").await.assert(200, "Quarantined</span><strong>1<");
    let fields = [("action", "replace"), ("reason", "my reason"), ("confirm", "true"), ("payload", "my edit")];
    let stale = site.repair("admin", "billing", &id, &fields).await;
    Page::fetch(site.repair("operator", "billing", &id, &SKIP).await).await.assert(303, "");
    let page = Page::fetch(stale).await;
    page.assert(409, "my edit</textarea>");
    page.assert(409, "my reason");
}

#[tokio::test]
async fn repair_is_refused_on_incompatible_tables() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    let skip = site.repair("operator", "billing", &id, &SKIP).await;
    db.run("UPDATE outbox_consumer_meta SET revision = 99, compatible_revision = 98").await;
    Page::fetch(skip).await.assert(503, "");
    assert_eq!(db.rows("outbox_consumer_repairs").await, 0);
}

#[tokio::test]
async fn missing_schema_responds_with_404() {
    let db = TestDb::empty(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let id = uuid::Uuid::now_v7().to_string();
    site.get("reader", "overview").await.assert(404, "");
    for consumer in ["", "billing"] {
        site.get("reader", &format!("parked-event?consumer={consumer}&id={id}")).await.assert(404, "");
        let hidden = [("consumer", consumer), ("id", &id), ("revision", "0")];
        Page::fetch(site.form("operator", "repair", &[hidden, SKIP].concat())).await.assert(404, "");
    }
}

/// Asserts that `field` has the focus and is described by a `problem` that directly follows its label.
#[track_caller]
fn assert_rejected(page: &Page, field: &str, problem: &str) {
    page.assert(422, problem);
    let (before, after) = page.body.split_once(r#"aria-invalid="true" aria-describedby="problem""#).unwrap();
    let tag = before.rsplit('<').next().unwrap();
    assert!(tag.contains(&format!("name=\"{field}\"")) && tag.contains("autofocus"), "{tag}");
    // The message is directly above the editor, which is tall, and directly below any other field.
    let alert = if field == "payload" {
        let above = before.rsplit_once("<label>").unwrap().0.strip_suffix("</p>").unwrap();
        above.get(above.rfind("<p ").unwrap()..).unwrap()
    } else {
        after.split_once("</label>").unwrap().1.split_once("</p>").unwrap().0
    };
    assert!(alert.starts_with("<p ") && alert.contains(r#"id="problem""#) && alert.contains(problem), "{alert}");
    assert!(after.contains("</form>") && page.body.matches(r#"role="alert""#).count() == 1, "{page:?}");
}

#[tokio::test]
async fn rejected_form_keeps_its_input_and_shows_the_problem_beside_the_field() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    outbox_test_support::consumer::until_health(&db, |health| health.ready_instances() == 1).await;
    let replace = async |reason: &str, confirm: &str, payload: &str| {
        let fields = [("action", "replace"), ("reason", reason), ("confirm", confirm), ("payload", payload)];
        Page::fetch(site.repair("admin", "billing", &id, &fields).await).await
    };
    for (reason, confirm, field, problem) in [
        (" ", "true", "reason", "Enter a reason"),
        ("typo", "false", "confirm", "Select the checkbox"),
        ("typo", "true", "payload", "not valid JSON"),
    ] {
        let page = replace(reason, confirm, "my edit").await;
        assert_rejected(&page, field, problem);
        page.assert(422, "my edit</textarea>");
        page.assert(422, &format!("name=\"reason\" value=\"{reason}\""));
        assert_eq!(page.body.contains("required checked"), confirm == "true", "{page:?}");
    }

    let list = site.get("operator", "parked").await;
    let (path, mut fields) = super::groups::group_form(&list, ">Skip");
    fields.push(("reason", "declined"));
    let page = Page::fetch(site.form("operator", &path, &fields)).await;
    assert_rejected(&page, "confirm", "Select the checkbox");
    page.assert(422, "<details open>");
    page.assert(422, r#"name="reason" value="declined""#);

    let (_, timer) = crate::cli::timers::save_timer(&db, "renewal", 365).await;
    for (path, subject, action) in
        [("consumer", ("name", "billing"), "pause"), ("timer", ("id", timer.as_str()), "fire")]
    {
        let fields = [subject, ("action", action), ("reason", " "), ("confirm", "true")];
        assert_rejected(&Page::fetch(site.form("operator", path, &fields)).await, "reason", "Enter a reason");
    }
    assert_eq!(audit_log(&db).await.len(), 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repair_is_shown_as_under_way_and_then_with_its_result(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let valid = json!({ "cents": 1, "number": "", "note": "" }).to_string();
    let repairs = [
        (billing.poison("a").await, "replace", "has applied the event"),
        (billing.poison("b").await, "skip", "without applying it"),
        (billing.poison("c").await, "retry", "still parked"),
    ];
    billing.stop().await;
    let mut results = Vec::new();
    for (id, action, result) in &repairs {
        let fields = [("action", *action), ("reason", "typo"), ("confirm", "true"), ("payload", valid.as_str())];
        let response = Page::fetch(site.repair("admin", "billing", id, &fields).await).await;
        let next = response.headers["location"].to_str().unwrap().to_owned();
        for path in [next.as_str(), "parked"] {
            let page = site.get("admin", path).await;
            page.assert(200, "under way, and waits until the consumer is started");
            page.assert(200, "data-refresh");
        }
        assert!(!site.get("admin", &next).await.body.contains("<form"));
        site.get("admin", &format!("{next}&again=true")).await.assert(200, "Skip</button>");
        results.push((next, *result));
    }
    let list = site.get("admin", "parked").await;
    assert!(!list.body.contains("method=\"post\"") && !list.body.contains(">failing</span>"), "{list:?}");

    let _billing = Billing::start(&db);
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE aggregate_id <> 'c' OR reason = 'failing'", 0).await;
    for (path, result) in results {
        let page = site.get("admin", &path).await;
        page.assert(200, result);
        assert!(!page.body.contains("data-refresh"), "{page:?}");
    }
}

#[tokio::test]
async fn replacement_may_only_have_the_fields_of_its_type_or_of_the_stored_payload() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let mut event = charge("a", 1, -1);
    event.payload["till"] = 7.into();
    billing.broker.settle(&event).await;
    until(&mut billing.status, |status| status.quarantined == 1).await;
    let id = event.context.event_id.to_string();
    let replace = async |payload: String| {
        let fields = [("action", "replace"), ("reason", "typo"), ("confirm", "true"), ("payload", payload.as_str())];
        Page::fetch(site.repair("admin", "billing", &id, &fields).await).await
    };
    let misspelt = json!({ "cents": -1, "cent": 1, "number": "", "note": "", "till": 7 });
    assert_rejected(&replace(misspelt.to_string()).await, "payload", "<code>cent</code> does not exist");
    assert_eq!(audit_log(&db).await.len(), 0);
    replace(json!({ "cents": 1, "number": "", "note": "", "till": 7 }).to_string()).await.assert(303, "");
}

#[tokio::test]
async fn command_line_counts_parked_events_and_explains_redacted_errors_and_waiting_repairs() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    outbox_test_support::consumer::until_health(&db, |_| true).await;
    billing.stop().await;
    for (command, expected) in [
        ("consumers list".to_owned(), "has 2 parked events"),
        (format!("consumers attempts billing {id}"), "Add --reveal"),
        (format!("parked show {id} --consumer=billing"), "Add --reveal"),
        (format!("parked skip {id} --consumer=billing --actor=ada --reason=test --yes"), "The repair is under way"),
        ("parked list --consumer=billing".to_owned(), "repair under way"),
    ] {
        let output = outbox_test_support::cli::outbox_ok(&db, &command.split(' ').collect::<Vec<_>>()).await;
        assert!(output.stdout.contains(expected), "{command}: {output:?}");
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Drawer {
    #[serde(alias = "amount")]
    pub cents: i64,
    #[serde(default, skip_serializing)]
    pub is_checked: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "drawer.counted", version = 1)]
pub struct DrawerCounted {
    pub drawer: Drawer,
}

#[tokio::test]
async fn replacement_may_have_a_field_that_is_only_read_but_no_alias() {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on(async |event: DrawerCounted, _: Delivery, _: &Tx| {
            anyhow::ensure!(event.drawer.is_checked, permanent("not checked"));
            Ok(())
        });
    let (broker, source) = Broker::new();
    let status = consumer.status();
    let mut billing = Billing { broker, status, task: tokio::spawn(consumer.run(source)) };
    let mut event = event_of("drawer.counted", 1, "a", 1);
    event.payload = json!({ "drawer": { "cents": 1 } });
    billing.broker.settle(&event).await;
    until(&mut billing.status, |status| status.quarantined == 1).await;
    let site = Site::start(&db.conn).await;
    let id = event.context.event_id.to_string();
    let replace = async |payload: String| {
        let fields = [("action", "replace"), ("reason", "typo"), ("confirm", "true"), ("payload", payload.as_str())];
        Page::fetch(site.repair("admin", "billing", &id, &fields).await).await
    };
    let page = replace(json!({ "drawer": { "amount": 1 } }).to_string()).await;
    assert_rejected(&page, "payload", "<code>drawer/amount</code>");
    page.assert(422, "not an alias");
    replace(json!({ "drawer": { "cents": 1, "is_checked": true } }).to_string()).await.assert(303, "");
    until(&mut billing.status, |status| status.applied == 1).await;
}

#[tokio::test]
async fn replacement_cannot_silently_drop_a_field_of_a_newer_version() {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on(async |_: DrawerCounted, _: Delivery, _: &Tx| anyhow::Ok(()));
    let (broker, source) = Broker::new();
    let status = consumer.status();
    let mut billing = Billing { broker, status, task: tokio::spawn(consumer.run(source)) };
    let mut event = event_of("drawer.counted", 2, "a", 1);
    event.payload = json!({ "drawer": { "cents": 1 }, "fee": 7 });
    billing.broker.settle(&event).await;
    let site = Site::start(&db.conn).await;
    let id = event.context.event_id.to_string();
    let replace = async |payload: String| {
        let fields = [("action", "replace"), ("reason", "typo"), ("confirm", "true"), ("payload", payload.as_str())];
        Page::fetch(site.repair("admin", "billing", &id, &fields).await).await
    };
    let page = replace(json!({ "drawer": { "cents": 2 }, "fee": 7 }).to_string()).await;
    assert_rejected(&page, "payload", "<code>fee</code>");
    page.assert(422, "the event has a newer version");
    replace(json!({ "drawer": { "cents": 2 } }).to_string()).await.assert(303, "");
    until(&mut billing.status, |status| status.applied == 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn waiting_retry_is_under_way_although_it_keeps_its_cause(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    billing.poison("a").await;
    billing.poison("b").await;
    billing.stop().await;
    for reason in ["unavailable", "newer_version", "failing"] {
        // From the second round on, the events are due as if their delay had passed, which is no repair.
        let set = format!("reason = '{reason}', changed_at = since");
        db.run(&format!("UPDATE outbox_consumer_parked SET {set} WHERE aggregate_sequence = 1")).await;
        let page = site.get("operator", "parked").await;
        assert!(!page.body.contains("under way"), "{page:?}");
        let (path, mut fields) = super::groups::group_form(&page, "Retry all 2");
        fields.push(("reason", "fixed"));
        let response = Page::fetch(site.form("operator", &path, &fields)).await;
        let page = site.get("operator", response.headers["location"].to_str().unwrap()).await;
        page.assert(200, "Repairs are under way");
        page.assert(200, "waits until the consumer is started");
    }
}
