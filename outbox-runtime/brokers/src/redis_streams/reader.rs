//! Group membership, partition ownership and read positions for one consumer instance.

use std::{collections::BTreeMap, time::Duration};

use redis::{RedisResult, Script};
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use super::{
    connection::{Connection, RedisConnector},
    keys::GroupKeys,
};

/// Maximum number of entries fetched per stream in one read.
const READ_COUNT: usize = 16;
/// Size of the fetched entries at which a read leaves the remaining streams to the next one.
const READ_BYTES: usize = 4 * 1024 * 1024;
/// Timeout for connecting and for non-blocking commands.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Removes a member from the group, so that others can take over its partitions before its lease expires.
pub(super) async fn leave_group(keys: GroupKeys, member: String, mut connection: Connection) -> RedisResult<()> {
    redis::cmd("ZREM").arg(keys.members()).arg(member).query_async(&mut connection).await
}

/// Renews the lease periodically, so that it does not expire while the consumer is too busy to read.
async fn send_heartbeats(mut connection: Connection, members: String, member: String, lease: Duration) {
    let mut interval = time::interval(lease / 3);
    loop {
        interval.tick().await;
        let script = Script::new(include_str!("heartbeat.lua"));
        let mut invocation = script.prepare_invoke();
        invocation.key(&members).arg(&member).arg(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX));
        // Errors can be ignored here, because the next read reports an outage.
        let _: RedisResult<()> = invocation.invoke_async(&mut connection).await;
    }
}

/// A stream entry.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) stream: String,
    pub(super) id: String,
    /// Alternating field names and values, or `None` if the entry was deleted while pending.
    pub(super) fields: Option<Vec<Vec<u8>>>,
}

/// The reply of `read.lua`: entries by stream and, if there are none, the last delivered ID by stream.
type ReadReply = (Vec<(String, Vec<(String, Option<Vec<Vec<u8>>>)>)>, Vec<(String, String)>);

#[derive(Debug)]
struct OwnedStream {
    partition: u16,
    /// The last ID read from the group's pending (delivered but unacknowledged) entries. `None` once they have all been
    /// read and the reader has moved on to new entries.
    pending_cursor: Option<String>,
    /// The last ID delivered to any member of the group.
    last_delivered: String,
}

/// Reads the streams owned by one group member. The source replaces it after any error.
#[derive(Debug)]
pub(super) struct Reader {
    keys: GroupKeys,
    member: String,
    lease: Duration,
    connection: Connection,
    /// A separate connection for blocking commands, which would otherwise delay acknowledgements and heartbeats.
    blocking_connection: Connection,
    streams: BTreeMap<String, OwnedStream>,
    /// The stream after which the next read starts, so that large entries cannot starve later streams.
    last_read: String,
    rebalance_at: Instant,
    /// Aborts the heartbeat task when the reader is dropped.
    _heartbeat: JoinSet<()>,
}

impl Reader {
    pub(super) async fn connect(
        connector: &RedisConnector,
        keys: GroupKeys,
        member: String,
        lease: Duration,
    ) -> RedisResult<Self> {
        let connection = connector.connect(TIMEOUT, TIMEOUT).await?;
        // A command blocks until the next rebalance at most.
        let blocking_connection = connector.connect(TIMEOUT, lease / 3 + TIMEOUT).await?;
        let mut heartbeat = JoinSet::new();
        heartbeat.spawn(send_heartbeats(connection.clone(), keys.members(), member.clone(), lease));
        let streams = BTreeMap::new();
        let rebalance_at = Instant::now();
        Ok(Self {
            keys,
            member,
            lease,
            connection,
            blocking_connection,
            streams,
            last_read: String::new(),
            rebalance_at,
            _heartbeat: heartbeat,
        })
    }

    pub(super) fn connection(&self) -> Connection {
        self.connection.clone()
    }

    /// Assigns the group to `consumer` unless it has an owner, and returns the owner.
    pub(super) async fn claim_group(&mut self, consumer: &str) -> RedisResult<Option<String>> {
        let key = self.keys.consumer();
        self.write(&key, &["SET", &key, consumer, "NX"]).await?;
        redis::cmd("GET").arg(&key).query_async(&mut self.connection).await
    }

    /// Runs a command that writes to `key`, even if the server has reached `maxmemory`.
    async fn write(&mut self, key: &str, command: &[&str]) -> RedisResult<()> {
        let script = Script::new(include_str!("allow_oom.lua"));
        let mut invocation = script.prepare_invoke();
        invocation.key(self.keys.members()).key(key).arg(command);
        invocation.invoke_async(&mut self.connection).await
    }

    /// Creates the group at the end of every stream that lacks it, including the streams of other members. A stream
    /// that waited for its first owner would skip the events published until then.
    pub(super) async fn create_groups_at_end(&mut self) -> RedisResult<()> {
        for partition in 0..self.keys.partitions() {
            let stream = self.keys.stream_key(partition);
            self.create_group(&stream, "$").await?;
        }
        Ok(())
    }

    /// Returns the ID after which a lost group resumes on `stream`.
    ///
    /// Uses an existing entry instead of the start time itself, so that no clock can make the group skip later entries.
    async fn last_id_before_start(&mut self, stream: &str) -> RedisResult<String> {
        let Some(started_at) = self.keys.group.started_at() else { return Ok("0".into()) };
        let mut range = redis::cmd("XREVRANGE");
        range.arg(stream).arg(started_at.timestamp_millis() - 1).arg("-").arg("COUNT").arg(1);
        let mut entries: Vec<(String, Vec<Vec<u8>>)> = range.query_async(&mut self.connection).await?;
        Ok(entries.pop().map_or_else(|| "0".into(), |(id, _)| id))
    }

    /// Creates the group on `stream`, positioned after the entry `id`, unless the group exists.
    async fn create_group(&mut self, stream: &str, id: &str) -> RedisResult<()> {
        let group = self.keys.group.to_string();
        match self.write(stream, &["XGROUP", "CREATE", stream, &group, id, "MKSTREAM"]).await {
            Err(error) if error.code() != Some("BUSYGROUP") => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits for at least one entry, rebalancing when due. Takes `self` by value so that the future is `'static`.
    pub(super) async fn read(mut self) -> RedisResult<(Self, Vec<Entry>)> {
        loop {
            if Instant::now() >= self.rebalance_at {
                self.rebalance().await?;
            }
            let entries = self.fetch().await?;
            if !entries.is_empty() {
                return Ok((self, entries));
            }
            if self.streams.values().all(|stream| stream.pending_cursor.is_none()) {
                self.wait_for_entries().await?;
            }
        }
    }

    /// Renews the lease and updates the set of owned streams.
    pub(super) async fn rebalance(&mut self) -> RedisResult<()> {
        let started = Instant::now();
        let script = Script::new(include_str!("rebalance.lua"));
        let mut invocation = script.prepare_invoke();
        invocation.key(self.keys.members()).key(self.keys.owners());
        invocation.arg(&self.member).arg(u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX));
        invocation.arg(self.keys.partitions());
        let (kept, acquired): (Vec<u16>, Vec<u16>) = invocation.invoke_async(&mut self.connection).await?;
        self.streams.retain(|_, stream| kept.contains(&stream.partition));
        // After a reconnect, this member may own partitions that the new reader does not track yet. Treat them as newly
        // acquired.
        let tracked: Vec<u16> = self.streams.values().map(|stream| stream.partition).collect();
        for partition in acquired.into_iter().chain(kept.into_iter().filter(|partition| !tracked.contains(partition))) {
            let name = self.keys.stream_key(partition);
            let start = self.last_id_before_start(&name).await?;
            self.create_group(&name, &start).await?;
            let stream = OwnedStream { partition, pending_cursor: Some("0".into()), last_delivered: "0".into() };
            self.streams.insert(name, stream);
        }
        self.rebalance_at = started + self.lease / 3;
        Ok(())
    }

    async fn fetch(&mut self) -> RedisResult<Vec<Entry>> {
        if self.streams.is_empty() {
            return Ok(Vec::new());
        }
        let script = Script::new(include_str!("read.lua"));
        let mut invocation = script.prepare_invoke();
        invocation
            .key(self.keys.owners())
            .arg(&self.member)
            .arg(self.keys.group.name())
            .arg(READ_COUNT)
            .arg(READ_BYTES);
        let start = self.streams.keys().take_while(|name| **name <= self.last_read).count();
        for (name, stream) in self.streams.iter().cycle().skip(start).take(self.streams.len()) {
            invocation.key(name).arg(stream.partition).arg(stream.pending_cursor.as_deref().unwrap_or(">"));
        }
        let (batches, last_delivered): ReadReply = invocation.invoke_async(&mut self.connection).await?;
        for (name, id) in last_delivered {
            if let Some(stream) = self.streams.get_mut(&name) {
                stream.last_delivered = id;
            }
        }
        let mut entries = Vec::new();
        for (name, batch) in batches {
            if let Some(stream) = self.streams.get_mut(&name) {
                let last = batch.last().map(|(id, _)| id.clone());
                match &mut stream.pending_cursor {
                    // An empty batch ends the pending entries, so the next read requests new ones.
                    pending_cursor @ Some(_) => *pending_cursor = last,
                    None => stream.last_delivered = last.unwrap_or_default(),
                }
            }
            entries.extend(batch.into_iter().map(|(id, fields)| Entry { stream: name.clone(), id, fields }));
            self.last_read = name;
        }
        Ok(entries)
    }

    /// Blocks until an owned stream has a new entry or the next rebalance is due.
    async fn wait_for_entries(&mut self) -> RedisResult<()> {
        let remaining = self.rebalance_at.saturating_duration_since(Instant::now());
        let millis = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut xread = redis::cmd("XREAD");
        xread.arg("COUNT").arg(1).arg("BLOCK").arg(millis).arg("STREAMS");
        if self.streams.is_empty() {
            // `XREAD` needs at least one stream, so block on a list that is always empty instead.
            let mut blpop = redis::cmd("BLPOP");
            blpop.arg(format!("{}:idle", self.keys.owners())).arg(remaining.as_secs_f64().max(0.001));
            return blpop.query_async(&mut self.blocking_connection).await;
        }
        xread.arg(self.streams.keys().collect::<Vec<_>>());
        xread.arg(self.streams.values().map(|stream| &stream.last_delivered).collect::<Vec<_>>());
        xread.query_async(&mut self.blocking_connection).await
    }
}
