//! What is particular to Redis: one server at a time takes writes, and streams are lent to consumers for a time.

use std::time::Duration;

use outbox_runtime::{
    PublishError, Publisher as _, RedisSource, Source as _, redis, testing::conformance::Broker as _,
};
use tokio::time::timeout;

use super::adapters::Redis;
use crate::consumer::fixture::event;

async fn ask<T: redis::FromRedisValue>(redis: &Redis, command: &str) -> T {
    let mut connection = redis.connection().await;
    let mut words = command.split(' ');
    let mut command = redis::cmd(words.next().unwrap());
    for word in words {
        command.arg(word);
    }
    command.query_async(&mut connection).await.unwrap()
}

/// How many connections were opened so far, the one that asks included.
async fn opened(redis: &Redis) -> u64 {
    let stats: String = ask(redis, "INFO stats").await;
    let line = stats.lines().find_map(|line| line.strip_prefix("total_connections_received:")).unwrap();
    line.parse().unwrap()
}

/// The address may lead to another by now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn a_server_that_has_become_a_replica_is_connected_to_anew() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    publisher.publish(&event("a", 1)).await.unwrap();
    ask::<()>(&redis, "REPLICAOF 127.0.0.1 1").await;
    let before = opened(&redis).await;
    for nth in 1..=3 {
        let refused = publisher.publish(&event("a", 2)).await.unwrap_err();
        assert!(matches!(refused, PublishError::Unavailable { .. }), "{nth}: {refused:?}");
    }
    // The question itself is one.
    assert!(opened(&redis).await >= before + 1 + 2, "it asks the same server again and again");
    ask::<()>(&redis, "REPLICAOF NO ONE").await;
    publisher.publish(&event("a", 2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn a_run_that_is_busy_for_longer_than_its_lease_keeps_its_streams() {
    let redis = Redis::start().await;
    let publisher = redis.publisher().await.unwrap();
    for aggregate in 0..100 {
        publisher.publish(&event(&aggregate.to_string(), 1)).await.unwrap();
    }
    let source = || RedisSource::new(redis.client(), "orders");
    let (mut busy, mut idle) = (source(), source());
    // It has read more than this one, and does not ask again.
    let first = busy.next().await.unwrap().unwrap();
    // The members of the group, by the ends of their leases in milliseconds.
    let members: Vec<(String, f64)> = ask(&redis, "ZRANGE {outbox}:orders:members 0 -1 WITHSCORES").await;
    let [(member, lease_ends)] = &members[..] else { panic!("{members:?}") };
    let is_renewed = async {
        let mut looks = tokio::time::interval(Duration::from_millis(500));
        let ends = format!("ZSCORE {{outbox}}:orders:members {member}");
        // The first renewal comes with the first read, the next one by itself after a third of the lease.
        while ask::<Option<f64>>(&redis, &ends).await < Some(lease_ends + 2_000.0) {
            looks.tick().await;
        }
    };
    tokio::select! {
        taken = idle.next() => panic!("another run has its streams: {taken:?}"),
        () = is_renewed => {}
    }
    first.acknowledge().await.unwrap();
    drop(busy);
    timeout(Duration::from_secs(20), idle.next()).await.unwrap().unwrap().unwrap();
}
