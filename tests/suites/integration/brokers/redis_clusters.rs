//! Publishing and consuming through Redis Sentinel and Redis Cluster. The `clusters` stage runs these tests.

use std::{collections::HashMap, time::Duration};

use futures_util::future::LocalBoxFuture;
use outbox_brokers::{
    RedisConnector, RedisPublisher, RedisSource,
    redis::{
        self, FromRedisValue,
        cluster::ClusterClient,
        sentinel::{SentinelClient, SentinelServerType},
    },
};
use outbox_runtime::{
    Delivery, Tx,
    transport::{PublishError, Publisher as _, StartFrom},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, event, until},
    signal::Signal,
    wait::within,
};
use tokio::time::{sleep, timeout};

use super::{adapters::Redis, from_beginning};
use crate::brokers::server::{Server, free_port};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESUME_WITHIN: Duration = Duration::from_secs(30);
const SYNC_IMMEDIATELY: &str = "--repl-diskless-sync-delay 0";

fn url(server: &Server) -> String {
    format!("redis://127.0.0.1:{}", server.port)
}

async fn query<T: FromRedisValue>(server: &Server, command: &str) -> T {
    let mut connection = Redis::at(server.port).connection().await;
    let words: Vec<_> = command.split(' ').collect();
    let reply = redis::cmd(words[0]).arg(&words[1..]).query_async(&mut connection).await;
    reply.unwrap_or_else(|error| panic!("{command}: {error}"))
}

async fn wait_for_reply(server: &Server, command: &str, expected: &str) {
    within(async {
        while !query::<String>(server, command).await.contains(expected) {
            sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

/// Publishes three events of each of eight aggregates, and retries like a relay.
async fn publish(publisher: &RedisPublisher, first: i64) {
    for aggregate in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let events: Vec<_> = (first..first + 3).map(|sequence| event(aggregate, sequence)).collect();
        while let (_, Err(error)) = publisher.publish_batch(&events).await {
            assert!(matches!(error, PublishError::Unavailable { .. }), "{error:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Checks that one publisher and one consumer deliver events both before and after `disruption`.
///
/// Without `min_replicas`, the publisher keeps its default.
async fn assert_resumes(connector: RedisConnector, min_replicas: Option<usize>, disruption: LocalBoxFuture<'_, ()>) {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = from_beginning(db.conn.clone(), "billing")
        .start_from(StartFrom::Beginning)
        .on(async |_: Added, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    let task = tokio::spawn(consumer.run(RedisSource::new(connector.clone())));
    let mut publisher = RedisPublisher::new(connector);
    if let Some(count) = min_replicas {
        publisher = publisher.min_replicas(count);
    }
    within(publish(&publisher, 1)).await;
    until(&mut status, |status| status.applied == 24).await;
    disruption.await;
    let resumed = async {
        publish(&publisher, 4).await;
        until(&mut status, |status| status.applied == 48).await;
    };
    timeout(RESUME_WITHIN, Box::pin(resumed)).await.expect("publishing and consuming should resume");
    task.abort();
}

/// Returns the primary, its replica and the Sentinel.
async fn start_sentinel() -> ([Server; 3], RedisConnector) {
    let primary = Server::start_redis(SYNC_IMMEDIATELY).await;
    let replica = Server::start_redis(&format!("{SYNC_IMMEDIATELY} --replicaof 127.0.0.1 {}", primary.port)).await;
    wait_for_reply(&replica, "INFO replication", "master_link_status:up").await;
    let sentinel = Server::start_sentinel(&primary).await;
    within(async {
        loop {
            let replicas: Vec<HashMap<String, String>> = query(&sentinel, "SENTINEL REPLICAS outbox").await;
            if replicas.iter().any(|replica| replica["master-link-status"] == "ok") {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await;
    // The first Sentinel is unreachable.
    let sentinels = vec!["redis://127.0.0.1:1".to_owned(), url(&sentinel)];
    let client = SentinelClient::build(sentinels, "outbox", None, SentinelServerType::Master).unwrap();
    ([primary, replica, sentinel], RedisConnector::sentinel(client))
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn sentinel_replaces_a_killed_primary() {
    let (servers, connector) = start_sentinel().await;
    assert_resumes(connector, Some(0), Box::pin(servers[0].kill())).await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn sentinel_replaces_a_frozen_primary() {
    let (servers, connector) = start_sentinel().await;
    assert_resumes(connector, Some(0), Box::pin(async { servers[0].signal(Signal::STOP) })).await;
}

/// The former primary accepts writes until Sentinel demotes it, and then discards them.
#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn sentinel_replaces_a_running_primary_without_loss() {
    let ([_primary, replica, sentinel], connector) = start_sentinel().await;
    let failover = async {
        query::<()>(&sentinel, "SENTINEL FAILOVER outbox").await;
        wait_for_reply(&sentinel, "INFO sentinel", &format!("address=127.0.0.1:{}", replica.port)).await;
    };
    assert_resumes(connector, None, Box::pin(failover)).await;
    let mut stored = 0;
    for partition in 0..32 {
        stored += query::<usize>(&replica, &format!("XLEN {{outbox}}:{partition}")).await;
    }
    assert!(stored >= 48, "the new primary has {stored} entries");
}

/// Returns two nodes, of which the first has every slot, and their IDs.
async fn start_cluster() -> ([Server; 2], [String; 2], RedisConnector) {
    let options = |port: u16| format!("{SYNC_IMMEDIATELY} --cluster-enabled yes --cluster-port {port}");
    let first = Server::start_redis(&options(free_port())).await;
    let bus_port = free_port();
    let second = Server::start_redis(&options(bus_port)).await;
    query::<()>(&first, "CLUSTER ADDSLOTSRANGE 0 16383").await;
    query::<()>(&first, &format!("CLUSTER MEET 127.0.0.1 {} {bus_port}", second.port)).await;
    let ids: [String; 2] = [query(&first, "CLUSTER MYID").await, query(&second, "CLUSTER MYID").await];
    for (node, other) in [(&first, &ids[1]), (&second, &ids[0])] {
        wait_for_reply(node, "CLUSTER NODES", other).await;
        wait_for_reply(node, "CLUSTER INFO", "cluster_state:ok").await;
    }
    let connector = RedisConnector::cluster(ClusterClient::builder([url(&first), url(&second)])).unwrap();
    ([first, second], ids, connector)
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn cluster_moves_the_slot() {
    let ([from, to], [from_id, to_id], connector) = start_cluster().await;
    let migration = async {
        let slot: u16 = query(&from, "CLUSTER KEYSLOT outbox").await;
        query::<()>(&to, &format!("CLUSTER SETSLOT {slot} IMPORTING {from_id}")).await;
        query::<()>(&from, &format!("CLUSTER SETSLOT {slot} MIGRATING {to_id}")).await;
        let keys: Vec<String> = query(&from, &format!("CLUSTER GETKEYSINSLOT {slot} 100")).await;
        assert!(!keys.is_empty(), "the streams should be in slot {slot}");
        for key in keys {
            query::<()>(&from, &format!("MIGRATE 127.0.0.1 {} {key} 0 30000", to.port)).await;
        }
        for node in [&to, &from] {
            query::<()>(node, &format!("CLUSTER SETSLOT {slot} NODE {to_id}")).await;
        }
    };
    assert_resumes(connector, Some(0), Box::pin(migration)).await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn cluster_replaces_a_frozen_primary() {
    let ([primary, replica], [primary_id, _], connector) = start_cluster().await;
    query::<()>(&replica, &format!("CLUSTER REPLICATE {primary_id}")).await;
    wait_for_reply(&replica, "INFO replication", "master_link_status:up").await;
    let failover = async {
        primary.signal(Signal::STOP);
        // No other primary could vote for the replica.
        query::<()>(&replica, "CLUSTER FAILOVER TAKEOVER").await;
    };
    assert_resumes(connector, Some(0), Box::pin(failover)).await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn cluster_publisher_waits_for_a_replica_by_default() {
    let ([_primary, replica], [primary_id, _], connector) = start_cluster().await;
    let publisher = RedisPublisher::new(connector);
    let unconfirmed = event("a", 1);
    // An attempt can also fail with a timeout.
    within(Box::pin(async {
        while !format!("{:?}", publisher.publish(&unconfirmed).await.unwrap_err()).contains("lower `min_replicas`") {
            sleep(POLL_INTERVAL).await;
        }
    }))
    .await;

    query::<()>(&replica, &format!("CLUSTER REPLICATE {primary_id}")).await;
    wait_for_reply(&replica, "INFO replication", "master_link_status:up").await;
    within(publish(&publisher, 1)).await;
}
