//! Process exit while broker clients are still closing.

use std::{env, thread, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream};
use outbox_brokers::{KafkaSource, rdkafka::ClientConfig};
use outbox_runtime::transport::{ConsumerInfo, Source as _};
use tokio::process::Command;

#[stage(extended)]
#[tokio::test]
async fn exiting_while_kafka_sources_close_does_not_crash() {
    // The crash depends on timing, so try a range of delays.
    let run = async |delay: u32| {
        let child = Command::new(env::current_exe().unwrap())
            .args(["--exact", "brokers::exit::child_process", "--ignored"])
            .env("OUTBOX_TEST_EXIT_DELAY", delay.to_string())
            .output();
        let output = child.await.unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    stream::iter(0..40).for_each_concurrent(2, run).await;
}

#[tokio::test]
#[ignore = "child process of exiting_while_kafka_sources_close_does_not_crash"]
async fn child_process() {
    let Ok(delay) = env::var("OUTBOX_TEST_EXIT_DELAY") else { return };
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", "127.0.0.1:1");
    let mut sources: Vec<_> = (0..16).map(|_| KafkaSource::assign(config.clone(), "outbox", [0]).unwrap()).collect();
    for source in &mut sources {
        // The first poll creates the client.
        drop(source.connect(&ConsumerInfo::new("billing")).now_or_never());
    }
    drop(sources);
    thread::sleep(Duration::from_millis(delay.parse().unwrap()));
}
