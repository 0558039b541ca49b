//! Redis-specific behaviour: failover and the leases that assign streams to consumers.

use std::time::Duration;

use outbox_brokers::{RedisSource, partition_of, redis};
use outbox_runtime::{
    testing::conformance::Broker as _,
    transport::{ConsumerInfo, PublishError, Publisher as _, Source as _},
};
use outbox_test_support::{consumer::event, wait::within};
use tokio::time::timeout;

use super::adapters::Redis;

async fn query<T: redis::FromRedisValue>(redis: &Redis, command: &str) -> T {
    let mut connection = redis.connection().await;
    let mut words = command.split(' ');
    let mut command = redis::cmd(words.next().unwrap());
    for word in words {
        command.arg(word);
    }
    command.query_async(&mut connection).await.unwrap()
}

/// Returns the number of connections the server has accepted, including the one for this query.
async fn total_connections(redis: &Redis) -> u64 {
    let stats: String = query(redis, "INFO stats").await;
    let line = stats.lines().find_map(|line| line.strip_prefix("total_connections_received:")).unwrap();
    line.parse().unwrap()
}

/// After a failover, the same address may resolve to the new primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn publisher_reconnects_when_server_becomes_replica() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    publisher.publish(&event("a", 1)).await.unwrap();
    query::<()>(&redis, "REPLICAOF 127.0.0.1 1").await;
    let before = total_connections(&redis).await;
    for attempt in 1..=3 {
        let error = publisher.publish(&event("a", 2)).await.unwrap_err();
        assert!(matches!(error, PublishError::Unavailable { .. }), "{attempt}: {error:?}");
    }
    // Expect one connection for the query itself and at least two reconnects.
    assert!(total_connections(&redis).await >= before + 1 + 2, "the publisher did not reconnect");
    query::<()>(&redis, "REPLICAOF NO ONE").await;
    publisher.publish(&event("a", 2)).await.unwrap();
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn busy_consumer_renews_lease_and_keeps_streams() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    for aggregate in 0..100 {
        publisher.publish(&event(&aggregate.to_string(), 1)).await.unwrap();
    }
    let source = || RedisSource::new(redis.client()).group("orders");
    let mut busy = source();
    let mut idle = source();
    // The source buffers further messages, but is not polled again.
    let first = busy.next().await.unwrap().unwrap();
    // Each group member's score is its lease expiry in milliseconds.
    let members: Vec<(String, f64)> = query(&redis, "ZRANGE {outbox}:orders:members 0 -1 WITHSCORES").await;
    let [(member, lease_expiry)] = &members[..] else { panic!("{members:?}") };
    let renewed = async {
        let mut interval = tokio::time::interval(Duration::from_millis(500));
        let expiry_query = format!("ZSCORE {{outbox}}:orders:members {member}");
        // The first read renews the lease. The next renewal runs in the background after a third of the lease.
        while query::<Option<f64>>(&redis, &expiry_query).await < Some(lease_expiry + 2_000.0) {
            interval.tick().await;
        }
    };
    tokio::select! {
        delivery = idle.next() => panic!("another instance took over the streams: {delivery:?}"),
        () = renewed => {}
    }
    first.acknowledge().await.unwrap();
    drop(busy);
    timeout(Duration::from_secs(20), idle.next()).await.unwrap().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn source_limits_the_bytes_of_a_read() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    for aggregate in 0..32 {
        let mut large = event(&aggregate.to_string(), 1);
        large.payload["note"] = "x".repeat(500_000).into();
        publisher.publish(&large).await.unwrap();
    }
    let mut source = RedisSource::new(redis.client()).group("orders");
    source.next().await.unwrap().unwrap();
    let mut fetched = 0;
    for partition in 0..32 {
        let pending = format!("XPENDING {{outbox}}:{partition} orders - + 32");
        fetched += query::<Vec<redis::Value>>(&redis, &pending).await.len();
    }
    assert!((1..=16).contains(&fetched), "one read fetched {fetched} entries");
    for _ in 1..32 {
        timeout(Duration::from_secs(20), source.next()).await.unwrap().unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn failed_batch_lets_no_later_event_through() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    let stream = format!("{{outbox}}:{}", partition_of("a"));
    let mut events: Vec<_> = (1..=5).map(|sequence| event("a", sequence)).collect();
    // Redis reports the first error inside the reply to `EXEC`, and the second one when it queues a command.
    for (cause, remedy) in [
        (format!("SET {stream} text"), format!("DEL {stream}")),
        ("CONFIG SET maxmemory 1".into(), "CONFIG SET maxmemory 0".into()),
    ] {
        query::<()>(&redis, &cause).await;
        let (acknowledged, result) = publisher.publish_batch(&events).await;
        assert!(acknowledged == 0 && result.is_err(), "{cause}: {acknowledged}, {result:?}");
        query::<()>(&redis, &remedy).await;
    }
    events[2].payload["note"] = "x".repeat(1 << 20).into();
    let (acknowledged, result) = publisher.publish_batch(&events).await;
    assert!(matches!(result, Err(PublishError::Rejected { .. })), "{result:?}");
    assert_eq!((acknowledged, query::<usize>(&redis, &format!("XLEN {stream}")).await), (2, 2));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn batch_is_stored_once_if_an_acl_denies_transactions() {
    for denied in ["-multi", "-exec", "-@transaction"] {
        let redis = Redis::start().await;
        query::<()>(&redis, &format!("ACL SETUSER default {denied}")).await;
        let events: Vec<_> = (1..=3).map(|sequence| event("a", sequence)).collect();
        let result = redis.publisher().await.unwrap().publish_batch(&events).await;
        assert!(matches!(result, (3, Ok(()))), "{denied}: {result:?}");
        assert_eq!(query::<u32>(&redis, &format!("XLEN {{outbox}}:{}", partition_of("a"))).await, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn consumers_drain_the_backlog_at_maxmemory() {
    let redis = Redis::start().await;
    let connect = async |name: &str| {
        let mut consumer = ConsumerInfo::new(name);
        consumer.inbox_id = "inbox".into();
        let mut source = RedisSource::new(redis.client()).lease(Duration::from_secs(3));
        source.connect(&consumer).await.unwrap();
        source
    };
    let running = connect("running").await;
    connect("restarted").await.disconnect().await;
    let publisher = redis.publisher().await.unwrap();
    for aggregate in 0..20 {
        publisher.publish(&event(&aggregate.to_string(), 1)).await.unwrap();
    }
    query::<()>(&redis, "CONFIG SET maxmemory 1").await;
    assert!(matches!(publisher.publish(&event("a", 1)).await, Err(PublishError::Unavailable { .. })));

    // The source is not read yet, so only its heartbeat can extend the lease.
    let leases = async || query::<Vec<String>>(&redis, "ZRANGE {outbox}:running:members 0 -1 WITHSCORES").await;
    let before = leases().await;
    within(async {
        let mut interval = tokio::time::interval(Duration::from_millis(50));
        while leases().await == before {
            interval.tick().await;
        }
    })
    .await;

    for mut source in [running, connect("restarted").await, connect("new").await] {
        for _ in 0..20 {
            within(source.next()).await.unwrap().unwrap().acknowledge().await.unwrap();
        }
        assert_eq!(source.lag().unwrap().await.unwrap().events, 0);
    }
}
