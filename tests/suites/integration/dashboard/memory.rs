//! The peak memory of real processes that inspect and repair 1,000 parked messages of 1 MB.

use std::process::Stdio;

use outbox_test_support::{TestDb, mysql_series};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

use super::{groups::group_form, *};

const OUTBOX: &str = env!("CARGO_BIN_EXE_outbox-cli");
const LIMIT_KIB: u64 = 200 * 1024;
/// Runs its arguments and prints their peak resident memory in KiB, which `/proc` no longer has after an exit.
const MEASURE: &str = "import resource, subprocess, sys
code = subprocess.call(sys.argv[1:], stdout=sys.stderr)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
sys.exit(code)";

/// Parks one message and copies it 999 times. Groups `cli` and `web` have 10 copies each. Returns the original's ID.
async fn park_large_messages(db: &TestDb) -> String {
    let mut billing = Billing::start(db);
    let mut large = charge("a", 1, -1);
    large.payload["x"] = vec![json!({ "a": 0 }); 125_000].into();
    billing.broker.settle(&large).await;
    billing.stop().await;
    let on_mysql = mysql_series(999);
    let numbers = db.by_kind(
        "WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 998) SELECT n FROM s",
        "SELECT generate_series(0, 998) AS n",
        &on_mysql,
    );
    let id = db.by_kind(
        "printf('00000000-0000-7000-8000-%012d', n)",
        "CAST('00000000-0000-7000-8000-' || lpad(CAST(n AS text), 12, '0') AS uuid)",
        "concat('00000000-0000-7000-8000-', lpad(n, 12, '0'))",
    );
    let key = db.by_kind("ordering_key || n", "ordering_key || n", "concat(ordering_key, n)");
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, attempt_count, last_error, event_type, error_group)
         SELECT consumer_name, {id}, {key}, aggregate_type, aggregate_id, 1, envelope, reason, 1, last_error,
           event_type, CASE WHEN n < 10 THEN 'cli' WHEN n < 20 THEN 'web' ELSE error_group END
         FROM (SELECT * FROM outbox_consumer_parked LIMIT 1) original CROSS JOIN ({numbers}) numbers"
    ))
    .await;
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'").await, 1_000);
    large.context.event_id.to_string()
}

async fn check_command(db: &TestDb, arguments: &str, expected: &str) {
    let mut command = Command::new("python3");
    command.args(["-c", MEASURE, OUTBOX, "--database-url", &db.url]).args(arguments.split(' '));
    let output = command.output().await.unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains(expected), "{arguments}: {printed:.2000}");
    let peak: u64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
    assert!(peak < LIMIT_KIB, "`{arguments}` used {peak} KiB");
}

async fn check_dashboard(db: &TestDb, id: &str) {
    let mut command = Command::new(OUTBOX);
    command.args(["--database-url", &db.url, "dashboard", "--json", "--port", "0"]);
    command.args(["--allow-repairs", "--allow-reveal", "--actor", "ada"]);
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let base = serde_json::from_str::<serde_json::Value>(&line).unwrap()["url"].as_str().unwrap().to_owned();
    let site = Site { base, client: client() };
    let status = format!("/proc/{}/status", child.id().unwrap());
    let check = |action: &str| {
        let status = std::fs::read_to_string(&status).unwrap();
        let peak: u64 = status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
        assert!(peak < LIMIT_KIB, "the dashboard used {peak} KiB after {action}");
    };
    let event = format!("parked-event?consumer=billing&id={id}");
    let revealed = format!("{event}&reveal=true");
    for path in PAGES.into_iter().chain([event.as_str(), revealed.as_str(), "parked?error=script"]) {
        site.get("", path).await.assert(200, "");
        check(path);
    }
    let page = site.get("", "parked?error_group=web&event_type=card.charged").await;
    let (path, mut fields) = group_form(&page, "Skip all 10");
    fields.extend([("reason", "too large"), ("confirm", "true")]);
    Page::fetch(site.form("", &path, &fields)).await;
    db.until("SELECT count(*) FROM outbox_consumer_repairs WHERE kind = 'skip'", 10).await;
    check("a skip");
}

#[databases(drills(sqlite, postgres, mariadb))]
async fn pages_and_commands_stay_under_200_mib(db: TestDb) {
    let id = park_large_messages(&db).await;
    check_dashboard(&db, &id).await;
    let show = format!("parked show {id} --consumer billing --reveal");
    for (arguments, expected) in [
        ("status", "billing"),
        ("doctor", "billing"),
        ("parked groups --consumer billing", "980"),
        ("parked list --consumer billing --limit 1000 --json", id.as_str()),
        (show.as_str(), SECRET),
        ("parked skip --all --consumer billing --error-group cli --actor ada --reason x --yes", "Skipped 10 of"),
        ("parked retry --all --consumer billing --actor ada", "980 "),
    ] {
        check_command(&db, arguments, expected).await;
    }
}
