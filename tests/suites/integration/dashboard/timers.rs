//! Listing, cancelling and firing timers.

use outbox_runtime::{admin::unstable::jobs, consumer::permanent, job::every, prelude::*, testing::TestService};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        chore::{Chore, ChoreDue, due, interval, store_hourly_timer},
    },
    publisher::Recorder,
    relay::fast_relay,
    test_service::{HOUR, calls, service},
};

use super::{Page, SECRET, Site, audit_log};
use crate::cli::timers::save_timer;

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_listed_escaped_and_filtered(db: TestDb) {
    fixtures::create_tables(&db).await;
    let site = Site::start(&db.conn).await;
    site.get("reader", "timers").await.assert(200, "No timers");
    let (order, id) = save_timer(&db, "<script>", 1).await;
    let (_, other) = save_timer(&db, "renewal", 365).await;
    let other = other.replace('-', "%2D");
    site.get("reader", "timers").await.assert(200, &format!("timer?id={other}"));
    for path in [format!("timers?aggregate_id={order}"), format!("timer?id={id}")] {
        let page = site.get("reader", &path).await;
        page.assert(200, "&lt;script&gt;");
        assert!(!page.body.contains(&other) && !page.body.contains("Cancel timer"), "{page:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_are_cancelled_and_fired_with_audit_entries(db: TestDb) {
    fixtures::create_tables(&db).await;
    let site = Site::start(&db.conn).await;
    for (action, title, sequences) in [("cancel", "Cancel timer", vec![1]), ("fire", "Fire now", vec![1, 2])] {
        let (order, id) = save_timer(&db, "renewal", 365).await;
        site.get("operator", &format!("timer?id={id}")).await.assert(200, title);
        let fields = [("id", id.as_str()), ("action", action), ("reason", "asked"), ("confirm", "true")];
        Page::fetch(site.form("reader", "timer", &fields)).await.assert(403, "");
        Page::fetch(site.form("operator", "timer", &fields[..3])).await.assert(422, "confirm this repair");
        Page::fetch(site.form("operator", "timer", &fields)).await.assert(303, "");
        site.get("reader", "audit").await.assert(200, &format!("Timer {id}"));

        let recorder = Recorder::new();
        let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_timers", 0).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        relay.stop().await.unwrap();
        assert_eq!(recorder.sequences(&order), sequences);
        Page::fetch(site.form("operator", "timer", &fields)).await.assert(409, "value=\"asked\"");
    }
    assert_eq!(audit_log(&db).await, ["operator cancel_timer asked", "operator fire_timer asked"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn superseded_occurrence_is_labelled(db: TestDb) {
    let sweep = Recurring { aggregate: Chore, name: "sweep", schedule: interval(1), missed: Missed::Last, event: due };
    let fail = async |_: ChoreDue, _: Delivery, _: &Tx| Err(permanent("no broom"));
    let release = service(&db).recurring(sweep).consumer("sweeper", |consumer| consumer.on(fail));
    let app = TestService::new(release).await.unwrap();
    app.expect_problem("sweeper").advance(2 * HOUR).await.unwrap();
    let id = db.log().await.remove(0).event_id;
    let site = Site::start(&db.conn).await;
    site.get("reader", &format!("event?id={id}")).await.assert(200, "superseded by a newer occurrence");
    site.get("reader", "events").await.assert(200, "sweeper: superseded");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn recurring_timer_is_labelled_and_explains_its_actions(db: TestDb) {
    let id = store_hourly_timer(&db).await.timer_id;
    let site = Site::start(&db.conn).await;
    site.get("reader", "timers").await.assert(200, "(recurring)");
    site.get("operator", &format!("timer?id={id}")).await.assert(200, "extra occurrence");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn button_runs_a_job_even_if_it_has_run_since_the_page_was_loaded(db: TestDb) {
    let app = TestService::new(service(&db).job("sweep", every(HOUR), async |_| Ok(()))).await.unwrap();
    let id = jobs::find(&db.conn, "sweep").await.unwrap().timer_id.to_string();
    let site = Site::start(&db.conn).await;
    site.get("reader", "timers").await.assert(200, "(job)");
    let page = site.get("operator", &format!("timer?id={id}")).await;
    page.assert(200, "Run now");
    app.advance(HOUR + HOUR / 2).await.unwrap();
    let fields =
        [("id", &*id), ("job", page.input("job")), ("action", "fire"), ("reason", "asked"), ("confirm", "true")];
    Page::fetch(site.form("reader", "timer", &fields)).await.assert(403, "");
    Page::fetch(site.form("operator", "timer", &fields)).await.assert(303, "");
    assert_eq!(calls(&app.settle().await.unwrap()), ["outbox.jobs called `sweep` for #2 outbox.job.sweep"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn redacted_error_of_a_timer_has_a_link_that_reveals_it(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (_, id) = save_timer(&db, "renewal", 365).await;
    db.run(&format!("UPDATE outbox_timers SET event_type = 'card.charged', last_error = 'invalid {SECRET}'")).await;
    let site = Site::start(&db.conn).await;
    for (path, separator) in [("timers".to_owned(), '?'), (format!("timer?id={id}"), '&')] {
        for user in ["reader", "admin"] {
            let page = site.get(user, &path).await;
            page.assert(200, "[redacted: ");
            assert!(!page.body.contains(SECRET), "{page:?}");
            assert_eq!(page.body.contains("reveal=true\">Reveal the error"), user == "admin", "{page:?}");
        }
        let revealed = format!("{path}{separator}reveal=true");
        site.get("admin", &revealed).await.assert(200, SECRET);
        site.get("reader", &revealed).await.assert(403, "");
    }
}
