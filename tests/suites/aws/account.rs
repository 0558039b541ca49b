//! A topic or queue for one test, in the emulator or in a real account.

use std::{
    collections::BTreeMap,
    env,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, ChildStdout, Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use aws_sdk_sqs::{config::Credentials, types::QueueAttributeName};
use outbox_brokers::{
    AwsPublisher, SqsSource,
    aws_config::{Region, SdkConfig, retry::RetryConfig},
    aws_config_loader,
};
use outbox_runtime::Envelope;
use serde_json::json;
use uuid::Uuid;

const REGION: &str = "us-east-1";

/// The destination of the publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Topic,
    Queue,
}

pub const KINDS: [Kind; 2] = [Kind::Topic, Kind::Queue];

#[derive(Debug, serde::Deserialize)]
pub struct Counters {
    /// The number of requests, by operation.
    pub calls: BTreeMap<String, u32>,
    /// The ID of every published entry, including duplicates.
    pub deduplication_ids: Vec<String>,
}

impl Counters {
    pub fn calls_of(&self, operation: &str) -> u32 {
        self.calls.get(operation).copied().unwrap_or_default()
    }

    pub fn total(&self) -> u32 {
        self.calls.values().sum()
    }
}

struct Emulator {
    url: String,
    process: Mutex<(Child, BufReader<ChildStdout>)>,
}

impl Emulator {
    #[allow(clippy::zombie_processes, reason = "`drop` waits for the process")]
    fn start() -> Self {
        let mut child = Command::new("python3")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/emulator.py"))
            .env("PYTHONPATH", env::var("OUTBOX_TEST_MOTO").expect("run this test with `tests/run aws`"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        let port: u16 = line.trim().parse().expect("the emulator did not start");
        Self { url: format!("http://127.0.0.1:{port}"), process: Mutex::new((child, output)) }
    }

    fn command(&self, fault: &str) -> Counters {
        let mut process = self.process.lock().unwrap();
        let mut line = String::new();
        writeln!(process.0.stdin.as_mut().unwrap(), "{fault}").unwrap();
        process.1.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        if let Ok((child, _)) = self.process.get_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub struct Account {
    pub config: SdkConfig,
    pub topics: aws_sdk_sns::Client,
    pub queues: aws_sdk_sqs::Client,
    pub kind: Kind,
    /// The publisher's topic or queue.
    pub arn: String,
    emulator: Option<Emulator>,
}

impl Account {
    /// Uses a real account if `OUTBOX_TEST_AWS` is set.
    pub async fn start(kind: Kind) -> Self {
        if env::var_os("OUTBOX_TEST_AWS").is_none() {
            return Self::emulated(kind).await;
        }
        Self::create(kind, Box::pin(aws_config_loader().load()).await, None).await
    }

    pub async fn emulated(kind: Kind) -> Self {
        let emulator = Emulator::start();
        let loader = aws_config_loader()
            .region(Region::new(REGION))
            .credentials_provider(Credentials::new("test", "test", None, None, "tests"))
            .retry_config(RetryConfig::disabled())
            .endpoint_url(&emulator.url);
        Self::create(kind, Box::pin(loader.load()).await, Some(emulator)).await
    }

    async fn create(kind: Kind, config: SdkConfig, emulator: Option<Emulator>) -> Self {
        let topics = aws_sdk_sns::Client::new(&config);
        let queues = aws_sdk_sqs::Client::new(&config);
        // Uses the random end of the ID. The names of the conformance suite's queues must fit in 80 characters.
        let name = format!("outbox-test-{:012x}.fifo", Uuid::now_v7().as_u128() & 0xffff_ffff_ffff);
        let arn = if kind == Kind::Topic {
            let request = topics.create_topic().name(name).attributes("FifoTopic", "true");
            Box::pin(request.send()).await.unwrap().topic_arn.unwrap()
        } else {
            let request = queues.create_queue().queue_name(name).attributes(QueueAttributeName::FifoQueue, "true");
            let url = Box::pin(request.send()).await.unwrap().queue_url.unwrap();
            let request = queues.get_queue_attributes().queue_url(url).attribute_names(QueueAttributeName::QueueArn);
            Box::pin(request.send()).await.unwrap().attributes.unwrap().remove(&QueueAttributeName::QueueArn).unwrap()
        };
        Self { config, topics, queues, kind, arn, emulator }
    }

    pub fn queue_arn(&self, group: &str) -> String {
        match self.kind {
            Kind::Topic => self.arn.replace(":sns:", ":sqs:").replace(".fifo", &format!("-{group}.fifo")),
            Kind::Queue => self.arn.clone(),
        }
    }

    fn queue_name(&self, group: &str) -> String {
        self.queue_arn(group).rsplit(':').next().unwrap().to_owned()
    }

    pub async fn queue_url(&self, group: &str) -> String {
        let request = self.queues.get_queue_url().queue_name(self.queue_name(group));
        Box::pin(request.send()).await.unwrap().queue_url.unwrap()
    }

    /// Creates a queue to which the topic may send, unless it exists.
    pub async fn create_queue(&self, group: &str) {
        let statement = json!({
            "Effect": "Allow",
            "Principal": { "Service": "sns.amazonaws.com" },
            "Action": "sqs:SendMessage",
            "Resource": self.queue_arn(group),
            "Condition": { "ArnEquals": { "aws:SourceArn": self.arn } },
        });
        let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
        let request = self.queues.create_queue().queue_name(self.queue_name(group));
        let request = request.attributes(QueueAttributeName::FifoQueue, "true");
        Box::pin(request.attributes(QueueAttributeName::Policy, policy).send()).await.unwrap();
    }

    /// Creates the group's queue and a subscription with one attribute, unless the publisher uses a queue directly.
    pub async fn subscribe_with(&self, group: &str, attribute: &str, value: &str) {
        if self.kind == Kind::Topic {
            self.create_queue(group).await;
            let request = self.topics.subscribe().topic_arn(&self.arn).protocol("sqs").endpoint(self.queue_arn(group));
            Box::pin(request.attributes(attribute, value).send()).await.unwrap();
        }
    }

    pub async fn subscribe(&self, group: &str) {
        self.subscribe_with(group, "RawMessageDelivery", "true").await;
    }

    /// Returns the numbers of visible and of invisible messages in the group's queue.
    pub async fn depth(&self, group: &str) -> (u32, u32) {
        let request = self.queues.get_queue_attributes().queue_url(self.queue_url(group).await);
        let response = Box::pin(request.attribute_names(QueueAttributeName::All).send()).await.unwrap();
        let attributes = response.attributes.unwrap();
        (
            attributes[&QueueAttributeName::ApproximateNumberOfMessages].parse().unwrap(),
            attributes[&QueueAttributeName::ApproximateNumberOfMessagesNotVisible].parse().unwrap(),
        )
    }

    pub fn new_publisher(&self) -> AwsPublisher {
        AwsPublisher::new(&self.config, &self.arn).unwrap()
    }

    pub fn new_source(&self) -> SqsSource {
        new_source(&self.config, &self.arn)
    }

    pub fn is_emulated(&self) -> bool {
        self.emulator.is_some()
    }

    /// Switches to a fault of `emulator.py`. Returns `false` for a real account.
    pub fn set_fault(&self, fault: &str) -> bool {
        let Some(emulator) = &self.emulator else { return false };
        emulator.command(fault);
        true
    }

    pub fn counters(&self) -> Counters {
        self.emulator.as_ref().unwrap().command("")
    }

    /// Returns the variables that point a child process at this account.
    pub fn environment(&self) -> Vec<(&'static str, &str)> {
        let Some(emulator) = &self.emulator else { return Vec::new() };
        vec![
            ("AWS_ENDPOINT_URL", emulator.url.as_str()),
            ("AWS_REGION", REGION),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
        ]
    }
}

/// Returns a source with a short visibility timeout, because an abandoned long poll can still receive messages.
pub fn new_source(config: &SdkConfig, arn: &str) -> SqsSource {
    SqsSource::new(config, arn).unwrap().visibility_timeout(Duration::from_secs(5))
}

/// Returns the first event of an aggregate.
pub fn envelope(aggregate_id: &str, text: &str) -> Envelope {
    let mut event = Envelope::new("note.written", 1, json!({ "text": text }));
    event.context.event_id = Uuid::now_v7();
    event.context.aggregate_type = "note".into();
    event.context.aggregate_id = aggregate_id.into();
    event.context.aggregate_sequence = 1;
    event
}
