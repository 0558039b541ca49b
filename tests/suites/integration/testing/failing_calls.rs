//! Steps and fakes fail before they take effect.

use outbox_runtime::{
    consumer::effects::CallError,
    prelude::*,
    testing::{explore, should_fail},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::Opened,
    test_service::{calls, deploy},
};

use super::{fixture::*, mistakes::assert_found};

#[derive(Clone, Copy, PartialEq)]
enum Ignored {
    Nothing,
    Step(&'static str),
    FakeError(&'static str),
}

fn call(remote: &Requests, request: &str) -> Result<(), CallError> {
    if should_fail("remote") {
        return Err("unavailable".into());
    }
    remote.add(request);
    Ok(())
}

async fn notify(effects: Effects, remote: Requests, ignored: Ignored) -> anyhow::Result<()> {
    for step in ["mail", "sms"] {
        let remote = remote.clone();
        let sent = effects.at_least_once(step, async move || {
            let result = call(&remote, step);
            if ignored == Ignored::FakeError(step) { Ok(()) } else { result }
        });
        let result = sent.await;
        if ignored != Ignored::Step(step) {
            result?;
        }
    }
    Ok(())
}

async fn assert_notified(db: &TestDb, ignored: Ignored) -> anyhow::Result<()> {
    let requests = Requests::default();
    let remote = requests.clone();
    let shop = consumer(db, "shop").effects(move |_: Opened, _, effects| notify(effects, remote, ignored));
    let app = deploy(db, [shop]).await?;
    open(db, 1).await;
    let transcript = app.settle().await?;
    assert_eq!(requests.all(), ["mail", "sms"], "a message is missing");
    assert_eq!((calls(&transcript).len(), transcript.deliveries().len()), (2, 1));
    Ok(())
}

#[stage(extended)]
#[tokio::test]
async fn ignored_error_of_any_step_or_fake_is_found() {
    for (seed, ignored) in [
        (4, Ignored::Step("mail")),
        (4, Ignored::Step("sms")),
        (6, Ignored::FakeError("mail")),
        (6, Ignored::FakeError("sms")),
    ] {
        assert_found(seed, "a message is missing", async |db: &TestDb, is_correct: bool| {
            assert_notified(db, if is_correct { Ignored::Nothing } else { ignored }).await
        })
        .await;
    }
}

#[tokio::test]
async fn ignored_error_of_either_concurrent_step_is_found() {
    async fn send(effects: Effects, remote: Requests, step: &'static str, ignored: Ignored) -> anyhow::Result<()> {
        let result = effects.at_least_once(step, async move || call(&remote, step)).await;
        if ignored == Ignored::Step(step) { Ok(()) } else { Ok(result?) }
    }
    async fn send_both(effects: Effects, remote: Requests, ignored: Ignored) -> anyhow::Result<()> {
        let mail = send(effects.clone(), remote.clone(), "mail", ignored);
        let (mail, sms) = tokio::join!(mail, send(effects, remote, "sms", ignored));
        mail.and(sms)
    }
    let run = |ignored| {
        explore(move || async move {
            let db = database(Kind::Sqlite).await;
            let requests = Requests::default();
            let remote = requests.clone();
            let shop = consumer(&db, "shop").effects(move |_: Opened, _, effects| send_both(effects, remote, ignored));
            let app = deploy(&db, [shop]).await?;
            open(&db, 1).await;
            app.settle().await?;
            assert_eq!(requests.all().len(), 2, "a message is missing");
            anyhow::Ok(db)
        })
    };
    run(Ignored::Nothing).await.unwrap();
    for step in ["mail", "sms"] {
        let error = run(Ignored::Step(step)).seed(4).await.unwrap_err();
        assert!(error.to_string().contains("a message is missing"), "{error}");
    }
}

#[stage(extended)]
#[tokio::test]
async fn best_effort_step_and_its_fake_never_fail() {
    explore(async || {
        let db = database(Kind::Sqlite).await;
        assert_notified(&db, Ignored::Step("mail")).await?;
        Ok(db)
    })
    .best_effort("ma*")
    .await
    .unwrap();
}

#[stage(extended)]
#[tokio::test]
async fn fake_fails_a_request_but_not_its_repeat() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        assert!(!should_fail("remote"));
        let _app = deploy(db, [accounts(db)]).await?;
        let remote = Requests::default();
        assert!(call(&remote, "a").is_ok() || (is_correct && call(&remote, "a").is_ok()), "the request has failed");
        Ok(())
    }
    let text = assert_found(6, "the request has failed", test).await;
    assert!(text.contains("`should_fail` returned true for `remote`"), "{text}");
    assert!(!should_fail("remote"));
}

#[stage(extended)]
#[tokio::test]
async fn batch_handler_ignores_the_error_of_a_fake() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let audit = consumer(db, "audit").on_batch(async move |events: Vec<(Opened, Delivery)>, tx: &Tx| {
            if should_fail("remote") {
                anyhow::ensure!(!is_correct, "unavailable");
                return Ok(());
            }
            for (event, delivery) in events {
                note_id(event, delivery, tx).await?;
            }
            Ok(())
        });
        let app = deploy(db, [audit]).await?;
        open(db, 1).await;
        open(db, 2).await;
        app.settle().await?;
        assert_eq!(notes(db).await.len(), 2, "a note is missing");
        Ok(())
    }
    assert_found(6, "a note is missing", test).await;
}
