//! Migrations on a Galera cluster, whose nodes do not share named locks. The `clusters` stage runs this test.

use futures_util::future::try_join_all;
use outbox_runtime::MigrateOptions;
use outbox_test_support::{Kind, TestDb, database::server_address, released};
use sea_orm::{ConnectionTrait as _, Database, DbBackend};

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Galera"]
async fn every_node_migrates_at_once() {
    let nodes: Vec<String> = server_address("OUTBOX_TEST_GALERA").split(' ').map(Into::into).collect();
    for is_upgrade in [false, true].repeat(4) {
        let db = TestDb::empty_on(Kind::MariaDb, nodes[0].clone()).await;
        if is_upgrade {
            db.run(&released::schema(0, DbBackend::MySql)).await;
        }
        let mut pools = Vec::new();
        for node in &nodes {
            // Wait until the node has the new database.
            let admin = Database::connect(node.as_str()).await.unwrap();
            admin.execute_unprepared("SET wsrep_sync_wait = 1; SELECT 1 FROM mysql.db").await.unwrap();
            pools.push(Database::connect(db.url.replace(nodes[0].as_str(), node)).await.unwrap());
        }
        if is_upgrade {
            for pool in &pools {
                let error = outbox_runtime::migrate(pool).await.unwrap_err().to_string();
                assert!(error.contains("run it on one node"), "{error}");
            }
            db.run(&MigrateOptions::default().upgrade_sql(DbBackend::MySql, 0).unwrap()).await;
            for pool in &pools {
                pool.execute_unprepared("SET wsrep_sync_wait = 1; SELECT 1 FROM mysql.db").await.unwrap();
            }
        }
        let runs = pools.iter().zip([8, 16, 32]).map(|(pool, lanes)| MigrateOptions::default().lanes(lanes).run(pool));
        try_join_all(runs).await.unwrap();
        assert_eq!(db.rows("outbox_lanes").await, db.count("SELECT CAST(lanes AS bigint) FROM outbox_meta").await);
        assert_eq!(db.rows("outbox_consumer_meta").await, 1);
    }
}
