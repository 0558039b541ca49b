//! Consumes from Kafka and compatible brokers through librdkafka.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::FutureExt as _;
use outbox_runtime::{
    BoxError, Envelope,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, StartFrom, decode_message},
};
use rdkafka::{
    ClientConfig, ClientContext, Message as _, Offset, TopicPartitionList,
    consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext, Rebalance, StreamConsumer},
    error::{KafkaError, RDKafkaErrorCode},
    message::{BorrowedMessage, Headers as _},
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, sleep_until},
};

use super::offsets::OffsetTracker;
use crate::{
    attribute::attribute_name, error::BrokerError, group::Group, resumable::ResumableFuture, trace::ReceivedTrace,
};

/// Starts the metadata of a committed offset, which names the owner of its group.
const OWNER_PREFIX: &str = "outbox consumer ";
/// Two consumers that start before their topic exists, or at the same moment, only meet in a later check.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time between calls to `Client::pass_markers`.
const MARKER_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives events from Kafka as a member of its consumer's [group](Self::group).
///
/// An aggregate's events share a partition, so they go to one consumer instance at a time. Offsets are committed once
/// per second by default and never pass an unacknowledged event. After a crash, delivery resumes from the committed
/// offset.
///
/// An instance that stops reading for longer than `max.poll.interval.ms` (default: one minute, or `session.timeout.ms`
/// if that is longer), for example during a database outage, leaves the group and rejoins when it resumes.
///
/// New topics and partitions are discovered within `topic.metadata.refresh.interval.ms` (default: 10 seconds). Adding
/// partitions moves aggregates between them, so their events can arrive out of order. A consumer with default settings
/// restores the order. For any other reader, including a consumer that joins mid-stream, stop the relays and let it
/// catch up first.
///
/// After an instance crashes, its group can wait for `session.timeout.ms` (default: 45 seconds). Prefetched messages
/// are limited by `queued.max.messages.kbytes` (default: 16 MiB). The source supports both values of `group.protocol`,
/// and reads messages that are compressed with `gzip`, `snappy`, `lz4` or `zstd`.
///
/// ```
/// use outbox_brokers::{BrokerError, KafkaSource, rdkafka::ClientConfig};
///
/// fn source() -> Result<KafkaSource, BrokerError> {
///     let mut kafka = ClientConfig::new();
///     kafka.set("bootstrap.servers", "127.0.0.1:9092");
///     KafkaSource::new(kafka, &["outbox"])
/// }
/// assert!(source().is_ok()); // connects when its consumer starts
/// ```
pub struct KafkaSource {
    config: ClientConfig,
    selection: Selection,
    group: Group,
    start_from: StartFrom,
    client: Option<Arc<Client>>,
    is_subscribed: bool,
    /// When a check last succeeded.
    checked_at: Instant,
    pass_markers_at: Instant,
    /// Reads the group's offsets: before subscribing, and then periodically.
    checking: ResumableFuture<Result<TopicPartitionList, SourceError>>,
}

#[derive(Clone, Debug)]
enum Selection {
    Topics(Vec<String>),
    Partitions(String, Vec<i32>),
}

impl Selection {
    fn topics(&self) -> &[String] {
        match self {
            Self::Topics(topics) => topics,
            Self::Partitions(topic, _) => std::slice::from_ref(topic),
        }
    }
}

impl KafkaSource {
    /// Creates a source that subscribes to `topics`. A new group starts at the consumer's [`StartFrom`].
    ///
    /// Partitions that are added later are read from their oldest event. A group without offsets begins at
    /// [`ConsumerInfo::started_at`], or at the oldest message if the broker cannot look up timestamps.
    ///
    /// If a topic is a pattern, the lag counts only partitions with a committed offset. A new consumer then cannot
    /// detect older events, so give it a start.
    ///
    /// # Errors
    /// Returns [`BrokerError::InvalidConfig`] if `group.id` is set or `auto.offset.reset` is not `earliest`, and
    /// [`BrokerError::Client`] if librdkafka rejects a setting.
    pub fn new(config: ClientConfig, topics: &[&str]) -> Result<Self, BrokerError> {
        Self::with_selection(config, Selection::Topics(topics.iter().map(ToString::to_string).collect()))
    }

    /// Creates a source that reads a fixed set of partitions. The group is used only to store offsets.
    ///
    /// **The caller must ensure that exactly one instance reads each partition**, including any that are added later.
    ///
    /// # Errors
    /// Returns the same errors as [`new`](Self::new).
    pub fn assign(
        config: ClientConfig,
        topic: &str,
        partitions: impl IntoIterator<Item = i32>,
    ) -> Result<Self, BrokerError> {
        Self::with_selection(config, Selection::Partitions(topic.to_owned(), partitions.into_iter().collect()))
    }

    /// Sets the group. Defaults to the consumer's name.
    ///
    /// The group belongs to the first consumer that connects to it. Any other fails with [`SourceError::Fatal`].
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.group.explicit = Some(name.into());
        self
    }

    fn with_selection(mut config: ClientConfig, selection: Selection) -> Result<Self, BrokerError> {
        if let Some(value) = config.get("group.id").map(str::to_owned) {
            let reason = "the group is named after the consumer; remove this setting, or use `KafkaSource::group`";
            return Err(BrokerError::InvalidConfig { name: "group.id", value, reason });
        }
        let reset =
            config.get("auto.offset.reset").filter(|reset| !["earliest", "smallest", "beginning"].contains(reset));
        if let Some(value) = reset.map(str::to_owned) {
            let reason = "events would be skipped on partitions without a committed offset; use `earliest`, and \
                          `ConsumerBuilder::start_from` to skip old events";
            return Err(BrokerError::InvalidConfig { name: "auto.offset.reset", value, reason });
        }
        // librdkafka requires the poll interval to be at least the session timeout.
        let session_timeout = config.get("session.timeout.ms").and_then(|millis| millis.trim().parse::<u32>().ok());
        let max_poll_interval = session_timeout.unwrap_or_default().max(60_000).to_string();
        for (name, value) in [
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "1000"),
            // A rebalance waits this long for a member that has stopped polling.
            ("max.poll.interval.ms", max_poll_interval.as_str()),
            // Limits the prefetch buffer and the size of a fetch. A smaller buffer must be refilled sooner.
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.queue.backoff.ms", "100"),
            // Events on an added partition wait this long. librdkafka's default is five minutes.
            ("topic.metadata.refresh.interval.ms", "10000"),
            // Keeps librdkafka's default, which it would otherwise derive from the interval above.
            ("metadata.max.age.ms", "900000"),
        ] {
            if config.get(name).is_none() {
                config.set(name, value);
            }
        }
        // Offsets are stored on acknowledgement, and librdkafka commits the stored offsets periodically.
        config.set("enable.auto.offset.store", "false").set("enable.auto.commit", "true");
        super::init_openssl();
        config.create_native_config()?;
        let group = Group::default();
        let checking = ResumableFuture::default();
        Ok(Self {
            config,
            selection,
            group,
            start_from: StartFrom::Beginning,
            client: None,
            is_subscribed: false,
            checked_at: Instant::now(),
            pass_markers_at: Instant::now(),
            checking,
        })
    }

    fn client(&mut self) -> Result<Arc<Client>, SourceError> {
        if let Some(client) = &self.client {
            return Ok(Arc::clone(client));
        }
        self.group.check_named()?;
        let offsets = Arc::new(OffsetTracker::default());
        let context = RebalanceContext(Arc::clone(&offsets));
        let consumer = self.config.set("group.id", self.group.name()).create_with_context(context);
        let owner = self.group.owner().map(|owner| format!("{OWNER_PREFIX}{owner}"));
        let name = self.group.consumer().to_owned();
        let client = Client {
            consumer: Some(consumer.map_err(SourceError::fatal)?),
            offsets,
            owner,
            name,
            partition_counts: Mutex::default(),
            open: watch::Sender::new(()),
        };
        Ok(Arc::clone(self.client.insert(Arc::new(client))))
    }

    /// Returns whether the client has been idle or disconnected for long enough to have left its group.
    fn may_have_left_group(&self) -> bool {
        let max_poll_interval =
            self.config.get("max.poll.interval.ms").and_then(|millis| millis.trim().parse::<u64>().ok());
        let limit = Duration::from_millis(max_poll_interval.unwrap_or_default()).saturating_add(OWNER_CHECK_INTERVAL);
        self.is_subscribed && matches!(self.selection, Selection::Topics(_)) && self.checked_at.elapsed() > limit
    }

    /// Waits for a delivery, or returns `None` after periodic work. Subscribes after the first check of the group.
    async fn poll(&mut self) -> Result<Option<Incoming>, SourceError> {
        if self.group.started_at().is_some() && self.may_have_left_group() {
            // The offsets of an empty group expire, and the client would rejoin at the oldest message. Start over, so
            // that the first check restores them. Starting from now again would skip events.
            (self.client, self.is_subscribed, self.start_from) = (None, false, StartFrom::Beginning);
            self.checking = ResumableFuture::default();
        }
        let client = self.client()?;
        if self.is_subscribed && self.pass_markers_at <= Instant::now() {
            self.pass_markers_at = Instant::now() + MARKER_INTERVAL;
            // The next call repeats the work, and the next read reports a broken client.
            let _ = client.pass_markers();
        }
        let check = || {
            check_group(
                Arc::clone(&client),
                self.selection.clone(),
                self.group.clone(),
                self.start_from,
                self.is_subscribed,
            )
        };
        let checked = tokio::select! {
            biased;
            checked = self.checking.resume_or_start(check) => checked,
            // Before subscribing, this only reports connection errors.
            received = client.receive() => return received.map(Some),
            () = sleep_until(self.pass_markers_at), if self.is_subscribed => return Ok(None),
        };
        if checked.is_ok() {
            self.checked_at = Instant::now();
        }
        match checked {
            Err(error @ SourceError::Fatal { .. }) => Err(error),
            _ if self.is_subscribed => Ok(None),
            checked => {
                client.subscribe(&self.selection, &checked?).map_err(SourceError::fatal)?;
                self.is_subscribed = true;
                Ok(None)
            }
        }
    }
}

/// Returns the group's offsets, unless another consumer has committed one. The first check also claims the group.
async fn check_group(
    client: Arc<Client>,
    selection: Selection,
    group: Group,
    start_from: StartFrom,
    is_repeated: bool,
) -> Result<TopicPartitionList, SourceError> {
    if is_repeated {
        sleep(OWNER_CHECK_INTERVAL).await;
    }
    let check = move || {
        if start_from == StartFrom::Now && !is_repeated {
            client.start_at_end(&selection).map_err(SourceError::unavailable)?;
        } else if !is_repeated && let Some(started_at) = group.started_at() {
            client.resume_at(&selection, started_at).map_err(SourceError::unavailable)?;
        }
        let offsets = client.committed_offsets(&selection).map_err(SourceError::unavailable)?;
        client.report_added_partitions(&selection);
        let Some(ours) = &client.owner else { return Ok(offsets) };
        let mut owners: Vec<_> = offsets.elements().iter().map(|element| element.metadata().to_owned()).collect();
        owners.retain(|owner| owner.starts_with(OWNER_PREFIX));
        if let Some(other) = owners.iter().find(|owner| *owner != ours) {
            return Err(group.conflict(other, "reset the group's offsets to the earliest"));
        }
        if owners.is_empty() && !is_repeated {
            // This fails if the group has members, whose next commit names the owner.
            let _ = client.claim_group(&offsets);
        }
        Ok(offsets)
    };
    run_blocking(check).await
}

/// Runs requests that block. Runtime shutdown would wait for `spawn_blocking`.
async fn run_blocking<T: Send + 'static>(
    requests: impl FnOnce() -> Result<T, SourceError> + Send + 'static,
) -> Result<T, SourceError> {
    let (sender, receiver) = oneshot::channel();
    let builder = thread::Builder::new().name("outbox-kafka-group".into());
    builder.spawn(move || drop(sender.send(requests()))).map_err(SourceError::unavailable)?;
    receiver.await.map_err(SourceError::unavailable)?
}

/// The Kafka consumer, shared by the source and its unacknowledged deliveries.
struct Client {
    /// `None` only during drop.
    consumer: Option<StreamConsumer<RebalanceContext>>,
    offsets: Arc<OffsetTracker>,
    /// The metadata of every committed offset.
    owner: Option<String>,
    /// The consumer's name, for log messages.
    name: String,
    /// The number of partitions that each topic had at the last check.
    partition_counts: Mutex<BTreeMap<String, usize>>,
    /// Closes once the consumer has committed its offsets and left the group.
    open: watch::Sender<()>,
}

impl Client {
    fn consumer(&self) -> Result<&StreamConsumer<RebalanceContext>, KafkaError> {
        self.consumer.as_ref().ok_or(KafkaError::Canceled)
    }

    /// Returns the selected partitions with their committed offsets. Blocks.
    fn committed_offsets(&self, selection: &Selection) -> Result<TopicPartitionList, KafkaError> {
        let consumer = self.consumer()?;
        let mut list = TopicPartitionList::new();
        match selection {
            Selection::Partitions(topic, partitions) => {
                for partition in partitions {
                    list.add_partition(topic, *partition);
                }
            }
            Selection::Topics(topics) => {
                for name in topics {
                    // librdkafka treats a name that starts with `^` as a pattern, which may match any topic.
                    let name = Some(name.as_str()).filter(|name| !name.starts_with('^'));
                    for topic in consumer.fetch_metadata(name, REQUEST_TIMEOUT)?.topics() {
                        for partition in topic.partitions() {
                            list.add_partition(topic.name(), partition.id());
                        }
                    }
                }
            }
        }
        if list.count() == 0 {
            return Ok(list);
        }
        let offsets = consumer.committed_offsets(list, REQUEST_TIMEOUT)?;
        let is_missing =
            |error: &KafkaError| error.rdkafka_error_code() == Some(RDKafkaErrorCode::UnknownTopicOrPartition);
        let error =
            offsets.elements().iter().filter_map(|element| element.error().err()).find(|error| !is_missing(error));
        error.map_or(Ok(offsets), Err)
    }

    /// Logs a warning for each topic that has more partitions than at the last call. Ignores patterns. Blocks.
    fn report_added_partitions(&self, selection: &Selection) {
        for topic in selection.topics().iter().filter(|topic| !topic.starts_with('^')) {
            let metadata = self.consumer().and_then(|consumer| consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT));
            let Ok(metadata) = metadata else { return };
            let partitions = metadata.topics().iter().map(|topic| topic.partitions().len()).sum();
            let mut counts = self.partition_counts.lock().unwrap_or_else(PoisonError::into_inner);
            let consumer = self.name.as_str();
            let previous = counts.entry(topic.clone()).or_default();
            if (1..partitions).contains(previous) {
                if let Selection::Topics(_) = selection {
                    tracing::warn!(
                        consumer,
                        topic,
                        partitions,
                        "Kafka topic has new partitions; events may be reordered"
                    );
                } else {
                    tracing::warn!(
                        consumer,
                        topic,
                        partitions,
                        "Kafka topic has new partitions; assign them to a source"
                    );
                }
            }
            *previous = partitions.max(*previous);
        }
    }

    /// Compares the committed offsets with the first and last offsets of their partitions. Blocks.
    fn lag(&self, selection: &Selection) -> Result<Lag, KafkaError> {
        // Assigned partitions may not exist yet, and then have no watermarks.
        let partitions = self.committed_offsets(&Selection::Topics(selection.topics().to_vec()))?;
        if partitions.count() == 0 {
            return Ok(Lag::default());
        }
        // Unlike `fetch_watermarks`, this needs one request per broker instead of one per partition.
        let watermarks = |bound: Offset| -> Result<TopicPartitionList, KafkaError> {
            let mut list = TopicPartitionList::new();
            for element in partitions.elements() {
                list.add_partition_offset(element.topic(), element.partition(), bound)?;
            }
            self.consumer()?.offsets_for_times(list, REQUEST_TIMEOUT)
        };
        let (starts, ends) = (watermarks(Offset::Beginning)?, watermarks(Offset::End)?);
        // Read the offsets again, so that a message that is committed and then deleted does not look lost.
        let committed = self.committed_offsets(selection)?;
        let has_pattern =
            matches!(selection, Selection::Topics(topics) if topics.iter().any(|name| name.starts_with('^')));
        let mut lag = Lag::default();
        for element in committed.elements() {
            let find = |list: &TopicPartitionList| {
                list.find_partition(element.topic(), element.partition()).map(|found| found.offset())
            };
            let (Some(Offset::Offset(start)), Some(Offset::Offset(end))) = (find(&starts), find(&ends)) else {
                continue;
            };
            let next = match element.offset() {
                Offset::Offset(next) => next,
                // With a pattern, the list includes topics that the group does not read.
                _ if has_pattern => continue,
                _ => start,
            };
            lag.events += u64::try_from(end - next.max(start)).unwrap_or(0);
            // Claiming a new group commits offset 0.
            lag.has_lost_messages |= (1..start).contains(&next);
            // An offset that was beyond the end before that was read predates a truncation, and will be reset.
            let is_stale = matches!(find(&partitions), Some(Offset::Offset(earlier)) if earlier > end);
            let acknowledged = if is_stale || start == end { start } else { next.min(end) };
            let range = u128::from(acknowledged.unsigned_abs())..u128::from(end.unsigned_abs());
            lag = lag.with_partition(format!("{}/{}", element.topic(), element.partition()), range);
        }
        // Neither a pattern nor a topic whose metadata is unavailable is listed.
        let is_whole_group = matches!(selection, Selection::Topics(_))
            && selection.topics().iter().all(|topic| committed.find_partition(topic, 0).is_some());
        if !is_whole_group || lag.partitions.len() < committed.count() {
            lag.partitions.clear();
        }
        Ok(lag)
    }

    /// Commits the end of every partition, unless the group has an offset. Blocks.
    ///
    /// `auto.offset.reset=latest` would instead skip events at each restart, on partitions that have no commit yet.
    fn start_at_end(&self, selection: &Selection) -> Result<(), BoxError> {
        // Include the partitions that are assigned to other instances, so that the whole group starts at once.
        let topics = selection.topics();
        let consumer = self.consumer()?;
        let selection = Selection::Topics(topics.to_vec());
        let is_new = |offsets: &TopicPartitionList| {
            !offsets.elements().iter().any(|element| matches!(element.offset(), Offset::Offset(_)))
        };
        let offsets = self.committed_offsets(&selection)?;
        if offsets.count() == 0 {
            return Err(format!("cannot start from now: none of the topics {topics:?} exists; create them").into());
        }
        if !is_new(&offsets) {
            return Ok(());
        }
        let mut ends = TopicPartitionList::new();
        for element in offsets.elements() {
            let (_, end) = consumer.fetch_watermarks(element.topic(), element.partition(), REQUEST_TIMEOUT)?;
            let mut position = ends.add_partition(element.topic(), element.partition());
            position.set_offset(Offset::Offset(end))?;
            if let Some(owner) = &self.owner {
                position.set_metadata(owner);
            }
        }
        // Another instance may have started meanwhile. If it commits after this check, `ends` predates its start, so
        // overwriting its offsets skips nothing that was published since.
        if is_new(&self.committed_offsets(&selection)?) {
            consumer.commit(&ends, CommitMode::Sync)?;
        }
        Ok(())
    }

    /// Sets missing offsets to those of the first messages published since `started_at`. Blocks.
    fn resume_at(&self, selection: &Selection, started_at: DateTime<Utc>) -> Result<(), BoxError> {
        let consumer = self.consumer()?;
        let offsets = self.committed_offsets(selection)?;
        let mut missing = offsets.elements();
        missing.retain(|element| !matches!(element.offset(), Offset::Offset(_)));
        // Assigned partitions expire one by one. A subscribed group expires as a whole, and rejects this commit while
        // it has members.
        if matches!(selection, Selection::Topics(_)) && missing.len() < offsets.count() {
            return Ok(());
        }
        let mut starts = TopicPartitionList::new();
        for element in missing {
            let topic = element.topic();
            let partition = element.partition();
            // Read the end first, so that it precedes any message that the lookup misses.
            let (first, end) = consumer.fetch_watermarks(topic, partition, REQUEST_TIMEOUT)?;
            if first == end {
                continue;
            }
            let next = match self.offset_at(topic, partition, started_at.timestamp_millis())? {
                Some(next) => next,
                // A broker without a time index finds nothing for any time. The consumer then drops the older events.
                None if self.offset_at(topic, partition, 0)?.is_some() => end,
                None => first,
            };
            if next > first {
                let mut position = starts.add_partition(topic, partition);
                position.set_offset(Offset::Offset(next))?;
                if let Some(owner) = &self.owner {
                    position.set_metadata(owner);
                }
            }
        }
        // If another instance has resumed meanwhile, this only causes duplicates.
        if starts.count() > 0 {
            consumer.commit(&starts, CommitMode::Sync)?;
        }
        Ok(())
    }

    /// Returns the offset of the first message whose timestamp is at least `millis`. Blocks.
    fn offset_at(&self, topic: &str, partition: i32, millis: i64) -> Result<Option<i64>, KafkaError> {
        let mut times = TopicPartitionList::new();
        times.add_partition_offset(topic, partition, Offset::Offset(millis))?;
        let offsets = self.consumer()?.offsets_for_times(times, REQUEST_TIMEOUT)?;
        let Some(found) = offsets.find_partition(topic, partition) else { return Ok(None) };
        found.error()?;
        Ok(if let Offset::Offset(offset) = found.offset() { Some(offset) } else { None })
    }

    /// Commits one of `offsets` again, with the owner's name. Blocks.
    fn claim_group(&self, offsets: &TopicPartitionList) -> Result<(), KafkaError> {
        let elements = offsets.elements();
        let Some(first) = elements.first() else { return Ok(()) };
        let next = if let Offset::Offset(next) = first.offset() { next } else { 0 };
        self.consumer()?.commit(&self.position(first.topic(), first.partition(), next)?, CommitMode::Sync)
    }

    /// Returns a list with the offset at which reading a partition resumes.
    fn position(&self, topic: &str, partition: i32, next: i64) -> Result<TopicPartitionList, KafkaError> {
        let mut list = TopicPartitionList::new();
        let mut element = list.add_partition(topic, partition);
        element.set_offset(Offset::Offset(next))?;
        if let Some(owner) = &self.owner {
            element.set_metadata(owner);
        }
        Ok(list)
    }

    fn subscribe(&self, selection: &Selection, offsets: &TopicPartitionList) -> Result<(), KafkaError> {
        if let Selection::Topics(topics) = selection {
            return self.consumer()?.subscribe(&topics.iter().map(String::as_str).collect::<Vec<_>>());
        }
        // If librdkafka fetched the offsets itself, it would give up on the partitions after a failure.
        let mut list = TopicPartitionList::new();
        for element in offsets.elements() {
            let offset = if let Offset::Offset(_) = element.offset() { element.offset() } else { Offset::Beginning };
            list.add_partition_offset(element.topic(), element.partition(), offset)?;
        }
        self.consumer()?.assign(&list)
    }

    /// Cancel safe.
    async fn receive(self: &Arc<Self>) -> Result<Incoming, SourceError> {
        let consumer = self.consumer().map_err(SourceError::fatal)?;
        let mut received = consumer.recv().await;
        // An outage queues one error per connection attempt ahead of later messages. Drain them here so that the caller
        // does not back off for each one.
        while let Err(error) = &received
            && !matches!(error, KafkaError::MessageConsumptionFatal(_))
            && let Some(next) = consumer.recv().now_or_never()
        {
            if !is_outage(error) {
                // Some errors, such as a missing topic, are reported only once.
                tracing::warn!(
                    consumer = self.name.as_str(),
                    cause = %error,
                    "Kafka consumer reported an error; continuing with available messages"
                );
            }
            received = next;
        }
        let message = match received {
            Ok(message) => message,
            Err(error @ KafkaError::MessageConsumptionFatal(_)) => return Err(SourceError::fatal(error)),
            Err(error) => return Err(SourceError::unavailable(error)),
        };
        let topic = message.topic().to_owned();
        let partition = message.partition();
        let offset = message.offset();
        self.offsets.record_delivery(&topic, partition, offset);
        // An unfinished delivery must not keep a disconnected client in its group.
        let client = Arc::downgrade(self);
        let acknowledge = async move || match client.upgrade() {
            Some(client) => client.acknowledge(&topic, partition, offset).map_err(SourceError::unavailable),
            None => Ok(()),
        };
        Ok(Incoming::new(to_envelope(&message), acknowledge))
    }

    fn acknowledge(&self, topic: &str, partition: i32, offset: i64) -> Result<(), KafkaError> {
        let Some(committable) = self.offsets.acknowledge(topic, partition, offset) else { return Ok(()) };
        self.store(topic, partition, committable)
    }

    /// Advances the offsets past transaction markers and aborted messages, which would otherwise count as lag.
    ///
    /// librdkafka skips them, but includes them in its position. That also includes a message as soon as it is
    /// received, so this must not run concurrently with `receive`.
    fn pass_markers(&self) -> Result<(), KafkaError> {
        let positions = self.consumer()?.position()?;
        for element in positions.elements() {
            if let Offset::Offset(next) = element.offset()
                && let Some(committable) = self.offsets.record_read(element.topic(), element.partition(), next - 1)
            {
                self.store(element.topic(), element.partition(), committable)?;
            }
        }
        Ok(())
    }

    /// Makes the next commit include the offset `committable`.
    fn store(&self, topic: &str, partition: i32, committable: i64) -> Result<(), KafkaError> {
        match self.consumer()?.store_offsets(&self.position(topic, partition, committable + 1)?) {
            // The partition was revoked. Its new owner receives the event again.
            Err(KafkaError::StoreOffset(RDKafkaErrorCode::State | RDKafkaErrorCode::UnknownPartition)) => Ok(()),
            result => result,
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let closing = (self.consumer.take(), self.open.clone());
        // Closing blocks until the consumer has left the group, which can take a minute if the broker is down. Use a
        // detached thread, since runtime shutdown would wait for `spawn_blocking`. If the process exits first, events
        // with uncommitted offsets are redelivered.
        let builder = thread::Builder::new().name("outbox-kafka-close".into());
        drop(builder.spawn(move || drop(closing)));
    }
}

/// Resets offset tracking for partitions that are assigned or revoked.
struct RebalanceContext(Arc<OffsetTracker>);

impl ClientContext for RebalanceContext {}

impl ConsumerContext for RebalanceContext {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) | Rebalance::Revoke(partitions) = rebalance {
            for element in partitions.elements() {
                self.0.reset(element.topic(), element.partition());
            }
        }
    }
}

impl Source for KafkaSource {
    /// Kafka retains events, so this does not wait for an assignment, which may require a topic that the first publish
    /// creates.
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.group.set_consumer(consumer);
        self.start_from = crate::group::start_of(consumer);
        while !self.is_subscribed {
            self.poll().await?;
        }
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        let client = self.client.clone()?;
        let selection = self.selection.clone();
        Some(Box::pin(run_blocking(move || client.lag(&selection).map_err(SourceError::unavailable))))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            if let Some(incoming) = self.poll().await? {
                return Ok(Some(incoming));
            }
        }
    }

    /// Waits until the client has left its group. If the process exited before that, its partitions would wait for the
    /// session timeout.
    async fn disconnect(&mut self) {
        (self.is_subscribed, self.checking) = (false, ResumableFuture::default());
        if let Some(mut open) = self.client.take().map(|client| client.open.subscribe()) {
            let _ = open.changed().await;
        }
    }
}

fn is_outage(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure};
    matches!(error.rdkafka_error_code(), Some(AllBrokersDown | BrokerTransportFailure))
}

fn to_envelope(message: &BorrowedMessage<'_>) -> Envelope {
    let mut attributes = BTreeMap::new();
    let mut content_type = Cow::Borrowed("");
    let mut trace = ReceivedTrace::default();
    for header in message.headers().into_iter().flat_map(|headers| headers.iter()) {
        trace.read(header.key, header.value.unwrap_or_default());
        let value = String::from_utf8_lossy(header.value.unwrap_or_default());
        if header.key.eq_ignore_ascii_case("content-type") {
            content_type = value;
        } else if let Some(name) = attribute_name(header.key) {
            attributes.insert(name, value.into_owned());
        }
    }
    let location = format!("kafka {}/{}/{}", message.topic(), message.partition(), message.offset());
    trace.add_to(decode_message(attributes, &content_type, message.payload().unwrap_or_default(), &location))
}

impl fmt::Debug for KafkaSource {
    /// Omits the configuration, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSource")
            .field("selection", &self.selection)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}
