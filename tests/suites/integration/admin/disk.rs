//! The findings of `doctor` about disk use and marked copies.

use outbox_runtime::{
    MigrateOptions,
    admin::{
        self,
        repair::Audit,
        unstable::{Finding, Severity},
    },
};
use outbox_test_support::{Kind, TestDb, cli::outbox_ok, fixtures, relay::save_orders};

pub(super) async fn findings(db: &TestDb, subject: &str) -> Vec<Finding> {
    let all = admin::unstable::examine(&db.conn).await.unwrap();
    all.into_iter().filter(|finding| finding.subject == subject).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn doctor_notes_the_size_and_the_permanent_tables(db: TestDb) {
    let [size, permanent]: [Finding; 2] = findings(&db, "disk").await.try_into().unwrap();
    assert_eq!((size.severity, permanent.severity), (Severity::Note, Severity::Note));
    let sizes = (size.found.matches(" MB").count(), permanent.found.matches(" MB").count());
    assert_eq!(sizes, if db.kind == Kind::Sqlite { (1, 0) } else { (4, 7) }, "{size:?} {permanent:?}");
    assert!(!size.found.contains(" 0.0 MB") && !size.found.contains(" under "), "{size:?}");
    assert!(!permanent.found.contains("(0.0 MB"), "{permanent:?}");
    for table in [
        "outbox_sequences",
        "outbox_audit",
        "outbox_consumer_positions",
        "outbox_consumer_repairs",
        "outbox_consumer_erasures",
        "outbox_consumer_omissions",
        "outbox_consumer_saga_keys",
    ] {
        assert!(permanent.found.contains(table), "{permanent:?}");
    }
    assert!(outbox_ok(&db, &["doctor"]).await.stdout.contains("retention never deletes"));
    let quick = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    assert!(quick.iter().all(|finding| finding.subject != "disk"), "{quick:?}");
}

#[databases(postgres)]
async fn largest_table_is_listed_first(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let noise = "SELECT jsonb_agg(gen_random_uuid()) FROM generate_series(1, 200000)";
    db.run(&format!("UPDATE outbox_events SET payload = jsonb_build_object('noise', ({noise}))")).await;
    let notes = findings(&db, "disk").await;
    assert!(notes[0].found.contains("the largest are outbox_events ("), "{notes:?}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn disk_notes_name_only_installed_tables(kind: Kind) {
    let db = TestDb::empty(kind).await;
    assert!(findings(&db, "disk").await.is_empty());
    MigrateOptions::default().inbox_only().run(&db.conn).await.unwrap();
    let notes = findings(&db, "disk").await;
    assert!(notes[1].found.contains("outbox_consumer_positions"), "{notes:?}");
    assert!(notes.iter().all(|note| !note.found.replace("outbox_consumer_", "").contains("outbox_")), "{notes:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_warns_about_a_marked_copy(db: TestDb) {
    assert!(findings(&db, "copy").await.is_empty());
    admin::unstable::set_copy(&db.conn, true, Audit::new("ada", "staging")).await.unwrap();
    let [warning]: [Finding; 1] = findings(&db, "copy").await.try_into().unwrap();
    assert_eq!(warning.severity, Severity::Warning);
    assert!(outbox_ok(&db, &["doctor"]).await.stdout.contains("outbox mark-copy --undo"));
}
