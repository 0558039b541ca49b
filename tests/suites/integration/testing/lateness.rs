//! Late readers expose mistakes, and do not fail correct applications.

use outbox_runtime::{
    RetryPolicy,
    consumer::effects::CallError,
    event::Erased,
    now,
    prelude::*,
    testing::{TestService, explore},
    with_headers,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        account::Account,
        tally::{Closed, Opened, Tally},
    },
    test_service::{DAY, HOUR, calls, deploy},
};

use super::{
    fixture::*,
    mistakes::assert_found,
    rebuilds::{Enrolled, Patron},
};

#[stage(extended)]
#[tokio::test]
async fn request_checks_stock_that_consumers_add_and_take() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let app = deploy(db, [accounts(db)]).await?;
        // The first tally supplies one item, and each later one takes it.
        open(db, 1).await;
        for id in 2..=3 {
            app.elapse(HOUR).await?;
            if db.rows(if is_correct { "tallies" } else { "accounts" }).await == 1 {
                open(db, id).await;
            }
        }
        app.settle().await?;
        assert!(db.rows("accounts").await <= 2, "oversold");
        Ok(())
    }
    let text = assert_found(8, "oversold", test).await;
    assert!(text.contains("late: accounts"), "{text}");
}

#[stage(extended)]
#[tokio::test]
async fn request_assumes_that_two_readers_are_equally_far() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let app = deploy(db, [accounts(db), consumer(db, "audit").on(note_id::<Opened>)]).await?;
        open(db, 1).await;
        app.elapse(HOUR).await?;
        if is_correct {
            app.settle().await?;
        }
        assert!(db.rows("accounts").await <= db.rows("notes").await, "the note is missing");
        Ok(())
    }
    assert_found(10, "the note is missing", test).await;
}

/// Crosses a deadline whose handler needs the result of another consumer.
async fn close_after_deadline(db: &TestDb, is_correct: bool, is_punctual: bool) -> anyhow::Result<()> {
    let closing = consumer(db, "closing").on(async move |_: Closed, _: Delivery, tx: &Tx| {
        let account = Account::load_optional(tx, 1_i64).await?;
        anyhow::ensure!(account.is_some() || !is_correct, "the account has yet to be opened");
        write_note(tx, account.is_some().to_string()).await
    });
    let app = deploy(db, [accounts(db), closing]).await?;
    let mut tally = Tally::open(1, 5);
    tally.schedule_timer("closing", now() + HOUR, Closed { total: 5 });
    tally.save(&db.conn).await?;
    if is_punctual {
        app.advance(DAY).await?;
    } else {
        app.elapse(DAY).await?;
        app.settle().await?;
    }
    assert_eq!(notes(db).await, ["true"], "the account was missed");
    Ok(())
}

#[stage(extended)]
#[tokio::test]
async fn backlog_crosses_a_deadline_in_elapse_but_not_in_advance() {
    let test = async |db: &TestDb, is_correct: bool| close_after_deadline(db, is_correct, false).await;
    assert_found(1, "the account was missed", test).await;
    explore(async || {
        let db = database(Kind::Sqlite).await;
        close_after_deadline(&db, false, true).await?;
        Ok(db)
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn readers_are_late_in_seed_3_and_the_transcript_starts_with_elapse() {
    for (seed, start) in [(0, "after 1h:\ntimer `closing`"), (3, "  late: accounts\nafter 1h:\ntimer `closing`")] {
        explore(async || {
            let db = database(Kind::Sqlite).await;
            let app = deploy(&db, [accounts(&db)]).await?;
            let mut tally = Tally::open(1, 5);
            tally.schedule_timer("closing", now() + HOUR, Closed { total: 5 });
            tally.save(&db.conn).await?;
            app.settle().await?;
            app.elapse(DAY).await?;
            let transcript = app.settle().await?.to_string();
            assert!(transcript.starts_with(start), "{transcript}");
            Ok(db)
        })
        .seed(seed)
        .await
        .unwrap();
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn waiting_for_a_late_reader_uses_no_attempts(kind: Kind) {
    async fn follow(_: Opened, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        drop(Account::load(tx, 1_i64).await?);
        Ok(())
    }
    explore(async || {
        let db = database(kind).await;
        let follower = consumer(&db, "follower").retries(RetryPolicy::default().max_attempts(2)).on(follow);
        let app = deploy(&db, [accounts(&db), follower]).await?;
        open(&db, 1).await;
        app.elapse(DAY).await?;
        assert_eq!(app.settle().await?.events::<Opened>().len(), 1);
        Ok(db)
    })
    .await
    .unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn late_reader_makes_up_its_retries_without_moving_the_clock(kind: Kind) {
    async fn charge(_: Opened, delivery: Delivery, effects: Effects) -> anyhow::Result<()> {
        let is_up = delivery.attempt() > 2;
        effects.idempotent("charge", async move |_| if is_up { Ok(()) } else { Err(CallError::from("down")) }).await?;
        Ok(())
    }
    explore(async || {
        let db = database(kind).await;
        let app = deploy(&db, [consumer(&db, "billing").effects(charge)]).await?;
        let end = now() + HOUR;
        open(&db, 1).await;
        app.elapse(HOUR).await?;
        let transcript = app.settle().await?.to_string();
        let (before, after) = transcript.split_once("after 1h:").unwrap();
        assert_eq!((calls(&before).len(), calls(&after).len(), now()), (0, 3, end), "{transcript}");
        Ok(db)
    })
    .seed(1)
    .await
    .unwrap();
}

#[tokio::test]
async fn seeds_for_unused_features_are_skipped() {
    let runs = Requests::default();
    explore(async || {
        runs.add("run");
        let db = database(Kind::Sqlite).await;
        deploy(&db, [accounts(&db)]).await?.settle().await?;
        Ok(db)
    })
    .await
    .unwrap();
    assert_eq!(runs.all().len(), 6);
}

const ORIGINAL: &str = "ada@example.com, true";
const ERASED: &str = ", false";

/// Notes the address, and whether the event has its custom header.
async fn note_address(event: Enrolled, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    write_note(tx, format!("{}, {}", event.email, delivery.headers().contains_key("session"))).await
}

fn audit(db: &TestDb) -> ConsumerBuilder {
    consumer(db, "audit").on(note_address).on(note_id::<Erased>)
}

async fn enrol(db: &TestDb) -> anyhow::Result<()> {
    let enrolling = transact(&db.conn, async |tx: &Tx| {
        Patron::append(tx, 1, Enrolled { email: "ada@example.com".into() }).await?;
        anyhow::Ok(())
    });
    with_headers([("session", "secret")], enrolling).await
}

async fn erase(tx: &Tx) -> anyhow::Result<()> {
    Patron::erase(tx, 1).await?;
    Ok(())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_reader_receives_erased_events_unless_the_broker_has_the_original(kind: Kind) {
    let cases = [(false, 0, ORIGINAL), (false, 1, ERASED), (false, 7, ERASED), (true, 1, ERASED), (true, 7, ORIGINAL)];
    for (has_broker, seed, expected) in cases {
        explore(async || {
            let db = database(kind).await;
            let app = if has_broker {
                let service = on_broker(&db, "audit");
                TestService::new(service.consumer("audit", |audit| audit.on(note_address).on(note_id::<Erased>)))
                    .await?
            } else {
                deploy(&db, [audit(&db)]).await?
            };
            enrol(&db).await?;
            app.elapse(HOUR).await?;
            transact(&db.conn, async |tx: &Tx| erase(tx).await).await?;
            app.settle().await?;
            assert_eq!(notes(&db).await, [expected, "1"], "broker: {has_broker}");
            Ok(db)
        })
        .seed(seed)
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn erasure_by_a_handler_overtakes_another_reader_in_some_seeds() {
    async fn close(_: Opened, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
        erase(tx).await
    }
    let runs = Requests::default();
    explore(async || {
        let db = database(Kind::Sqlite).await;
        let app = deploy(&db, [audit(&db), consumer(&db, "closing").on(close)]).await?;
        enrol(&db).await?;
        open(&db, 1).await;
        app.settle().await?;
        runs.add(&notes(&db).await[0]);
        Ok(db)
    })
    .await
    .unwrap();
    // Seeds 7 to 10 run although the test never calls `elapse`. Seed 9 puts `audit` last.
    let runs = runs.all();
    assert_eq!((runs.len(), runs[0].as_str(), runs[6].as_str()), (10, ORIGINAL, ERASED), "{runs:?}");
}
