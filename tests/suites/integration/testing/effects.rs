//! External calls under injected faults and real failures.

use outbox_runtime::{
    RetryPolicy,
    consumer::effects::CallError,
    now,
    prelude::*,
    testing::{ProblemKind, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::Opened,
    test_service::{HOUR, assert_problem, calls, deploy},
};

use super::fixture::*;

async fn fulfil(effects: Effects, remote: Requests) -> anyhow::Result<String> {
    let charge = effects.idempotent("charge", async |key| {
        remote.add_once(key);
        Ok("receipt".to_owned())
    });
    let ship = effects.reconciled(
        "ship",
        async |key| Ok(remote.contains(key).then_some(7_i32)),
        async |key| {
            remote.add(key);
            Ok(7)
        },
    );
    let mail = effects.at_least_once("mail", async || {
        remote.add("mail");
        Ok(())
    });
    // The failure of one step cancels the others.
    let (receipt, parcel, ()) = tokio::try_join!(charge, ship, mail)?;
    Ok(format!("{receipt} {parcel}"))
}

async fn note_outcome(_: Opened, delivery: Delivery, outcome: EffectOutcome<String>, tx: &Tx) -> anyhow::Result<()> {
    let EffectOutcome::Completed(text) = outcome else { anyhow::bail!("the calls were omitted") };
    write_note(tx, format!("{text}, attempt {}", delivery.attempt())).await
}

/// Returns the transcript as text, and the database for the final checks.
async fn assert_fulfilled_once(kind: Kind) -> anyhow::Result<(String, TestDb)> {
    let db = database(kind).await;
    let requests = Requests::default();
    let remote = requests.clone();
    let shop = consumer(&db, "shop")
        .retries(RetryPolicy::default().max_attempts(1))
        .on_with_effects(move |_: Opened, _, effects| fulfil(effects, remote), note_outcome);
    let app = deploy(&db, [shop]).await?;
    let start = now();
    open(&db, 1).await;
    let transcript = app.settle().await?;
    assert_eq!(notes(&db).await, ["receipt 7, attempt 1"]);
    assert_eq!(
        (requests.all().len(), calls(&transcript).len(), transcript.deliveries().len(), now()),
        (3, 3, 1, start)
    );
    Ok((transcript.to_string(), db))
}

#[databases(sqlite, postgres, mariadb)]
async fn faults_repeat_no_effect_and_use_neither_attempts_nor_time(kind: Kind) {
    explore(async || {
        let (text, db) = assert_fulfilled_once(kind).await?;
        for fault in ["response of `charge`", "response of `ship`", "rolled back #1", "#1 tally.opened again"] {
            assert_eq!(text.matches(fault).count(), 1, "{fault}");
        }
        assert_eq!(text.matches("fault:").count(), 4);
        Ok(db)
    })
    .seed(2)
    .await
    .unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn each_kind_of_step_takes_effect_once_under_every_seed(kind: Kind) {
    explore(|| assert_fulfilled_once(kind)).seeds(seeds(kind)).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_call_waits_for_its_retry_and_keeps_its_key(kind: Kind) {
    async fn charge(delivery: Delivery, effects: Effects, remote: Requests) -> anyhow::Result<()> {
        let is_up = now() > delivery.occurred_at();
        let charge = effects.idempotent("charge", async move |key| {
            remote.add(key);
            if is_up { Ok(()) } else { Err(CallError::from("gateway is down")) }
        });
        charge.await?;
        Ok(())
    }
    explore(async || {
        let db = database(kind).await;
        let requests = Requests::default();
        let remote = requests.clone();
        let billing =
            consumer(&db, "billing").effects(move |_: Opened, delivery, effects| charge(delivery, effects, remote));
        // The progress of `accounts` would let a failed handler run again.
        let app = deploy(&db, [billing, accounts(&db)]).await?;
        open(&db, 1).await;
        let before = assert_problem(app.settle().await, "billing", ProblemKind::Failing, "gateway is down");
        let after = app.advance(HOUR).await?;
        assert_eq!(calls(&before), ["billing called `charge` for #1 tally.opened: gateway is down"]);
        assert_eq!(calls(&after), ["billing called `charge` for #1 tally.opened"]);
        let keys = requests.all();
        assert!(keys.len() >= 2 && keys.iter().all(|key| *key == keys[0]), "{keys:?}");
        Ok(db)
    })
    .seeds(4)
    .await
    .unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn key_from_the_clock_changes_after_each_lost_response(kind: Kind) {
    async fn charge(effects: Effects, remote: Requests) -> anyhow::Result<()> {
        for step in 0..2_u8 {
            let name = format!("charge-{step}");
            let call = effects.idempotent(&name, async |_| {
                remote.add_once(format!("{step} {}", now().timestamp()));
                Ok(())
            });
            call.await?;
        }
        Ok(())
    }
    async fn note_time(_: Opened, _: Delivery, _: EffectOutcome<()>, tx: &Tx) -> anyhow::Result<()> {
        write_note(tx, now().to_string()).await
    }
    async fn test(kind: Kind) -> anyhow::Result<TestDb> {
        let db = database(kind).await;
        let requests = Requests::default();
        let remote = requests.clone();
        let shop =
            consumer(&db, "shop").on_with_effects(move |_: Opened, _, effects| charge(effects, remote), note_time);
        let app = deploy(&db, [shop]).await?;
        let start = now();
        open(&db, 1).await;
        app.settle().await?;
        assert_eq!(notes(&db).await, [start.to_string()]);
        assert_eq!((requests.all().len(), now()), (4, start));
        Ok(db)
    }
    explore(|| test(kind)).seed(2).await.unwrap();
}
