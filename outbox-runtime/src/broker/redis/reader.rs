//! One run's part of the streams, and how far each was read.

use std::{collections::BTreeMap, time::Duration};

use redis::{AsyncConnectionConfig, Client, RedisResult, Script, aio::MultiplexedConnection};
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use crate::broker::{PARTITIONS, redis_key};

/// Entries that one read brings of each stream.
const MOST: usize = 16;
/// For everything but waiting.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The names of a group's keys.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    stream: String,
    pub(super) group: String,
}

impl Keys {
    pub(super) fn new(stream: &str, group: String) -> Self {
        Self { stream: stream.to_owned(), group }
    }

    fn members(&self) -> String {
        format!("{{{}}}:{}:members", self.stream, self.group)
    }

    /// Others may have the streams of this member.
    pub(super) async fn leave(self, member: String, mut commands: MultiplexedConnection) -> RedisResult<()> {
        redis::cmd("ZREM").arg(self.members()).arg(member).query_async(&mut commands).await
    }

    fn owners(&self) -> String {
        format!("{{{}}}:{}:owners", self.stream, self.group)
    }
}

/// Renews the lease while nobody reads, because there is enough to do.
async fn beat(mut commands: MultiplexedConnection, members: String, member: String, lease: Duration) {
    let mut beats = time::interval(lease / 3);
    loop {
        beats.tick().await;
        let beat = Script::new(include_str!("beat.lua"));
        let mut beat = beat.prepare_invoke();
        beat.key(&members).arg(&member).arg(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX));
        // The reader hears of it if the server is away.
        let _: RedisResult<()> = beat.invoke_async(&mut commands).await;
    }
}

/// One message.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) stream: String,
    pub(super) id: String,
    /// Names and values in turn. `None`: deleted.
    pub(super) fields: Option<Vec<Vec<u8>>>,
}

/// Entries of each stream, and up to where each was read if there are none.
type Answer = (Vec<(String, Vec<(String, Option<Vec<Vec<u8>>>)>)>, Vec<(String, String)>);

#[derive(Debug)]
struct Stream {
    partition: u16,
    /// The last entry read among those that somebody has not acknowledged; `None`: there are no more.
    unacknowledged: Option<String>,
    /// The last entry delivered to anybody.
    reached: String,
}

#[derive(Debug)]
pub(super) struct Reader {
    keys: Keys,
    member: String,
    lease: Duration,
    commands: MultiplexedConnection,
    /// Its answers may take as long as they like.
    waiting: MultiplexedConnection,
    streams: BTreeMap<String, Stream>,
    renew_at: Instant,
    /// Ends with the reader.
    _beating: JoinSet<()>,
}

impl Reader {
    pub(super) async fn connect(client: &Client, keys: Keys, member: String, lease: Duration) -> RedisResult<Self> {
        let config = AsyncConnectionConfig::new().set_connection_timeout(Some(TIMEOUT));
        let commands = config.clone().set_response_timeout(Some(TIMEOUT));
        let commands = client.get_multiplexed_async_connection_with_config(&commands).await?;
        let waiting = config.set_response_timeout(Some(lease + TIMEOUT));
        let waiting = client.get_multiplexed_async_connection_with_config(&waiting).await?;
        let mut beating = JoinSet::new();
        beating.spawn(beat(commands.clone(), keys.members(), member.clone(), lease));
        let (streams, renew_at) = (BTreeMap::new(), Instant::now());
        Ok(Self { keys, member, lease, commands, waiting, streams, renew_at, _beating: beating })
    }

    pub(super) fn commands(&self) -> MultiplexedConnection {
        self.commands.clone()
    }

    /// Waits until there is something.
    pub(super) async fn read(mut self) -> RedisResult<(Self, Vec<Entry>)> {
        loop {
            if Instant::now() >= self.renew_at {
                self.share().await?;
            }
            let entries = self.next().await?;
            if !entries.is_empty() {
                return Ok((self, entries));
            }
            if self.streams.values().all(|stream| stream.unacknowledged.is_none()) {
                self.wait().await?;
            }
        }
    }

    /// Renews the lease and learns which streams are ours.
    async fn share(&mut self) -> RedisResult<()> {
        let began = Instant::now();
        let share = Script::new(include_str!("share.lua"));
        let mut share = share.prepare_invoke();
        share.key(self.keys.members()).key(self.keys.owners());
        share.arg(&self.member).arg(u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX)).arg(PARTITIONS);
        let (kept, taken): (Vec<u16>, Vec<u16>) = share.invoke_async(&mut self.commands).await?;
        self.streams.retain(|_, stream| kept.contains(&stream.partition));
        // One that is lost from sight by an error on the way is begun anew, too.
        let known: Vec<u16> = self.streams.values().map(|stream| stream.partition).collect();
        for partition in taken.into_iter().chain(kept.into_iter().filter(|partition| !known.contains(partition))) {
            let name = redis_key(&self.keys.stream, partition);
            let mut create = redis::cmd("XGROUP");
            create.arg("CREATE").arg(&name).arg(&self.keys.group).arg("0").arg("MKSTREAM");
            match create.query_async::<()>(&mut self.commands).await {
                Err(error) if error.code() != Some("BUSYGROUP") => return Err(error),
                _ => {}
            }
            let stream = Stream { partition, unacknowledged: Some("0".into()), reached: "0".into() };
            self.streams.insert(name, stream);
        }
        self.renew_at = began + self.lease / 3;
        Ok(())
    }

    async fn next(&mut self) -> RedisResult<Vec<Entry>> {
        if self.streams.is_empty() {
            return Ok(Vec::new());
        }
        let read = Script::new(include_str!("read.lua"));
        let mut read = read.prepare_invoke();
        read.key(self.keys.owners()).arg(&self.member).arg(&self.keys.group).arg(MOST);
        for (name, stream) in &self.streams {
            read.key(name).arg(stream.partition).arg(stream.unacknowledged.as_deref().unwrap_or(">"));
        }
        let (found, reached): Answer = read.invoke_async(&mut self.commands).await?;
        for (name, id) in reached {
            if let Some(stream) = self.streams.get_mut(&name) {
                stream.reached = id;
            }
        }
        let mut entries = Vec::new();
        for (name, found) in found {
            if let Some(stream) = self.streams.get_mut(&name) {
                let last = found.last().map(|(id, _)| id.clone());
                match &mut stream.unacknowledged {
                    // An empty list: the next read is for what is new.
                    unacknowledged @ Some(_) => *unacknowledged = last,
                    None => stream.reached = last.unwrap_or_default(),
                }
            }
            entries.extend(found.into_iter().map(|(id, fields)| Entry { stream: name.clone(), id, fields }));
        }
        Ok(entries)
    }

    /// Until something is added, or it is time to renew.
    async fn wait(&mut self) -> RedisResult<()> {
        let left = self.renew_at.saturating_duration_since(Instant::now());
        let millis = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut wait = redis::cmd("XREAD");
        wait.arg("COUNT").arg(1).arg("BLOCK").arg(millis).arg("STREAMS");
        if self.streams.is_empty() {
            // Others have them all. Nothing is ever added to the list of members as a stream would be.
            let mut pause = redis::cmd("BLPOP");
            pause.arg(format!("{}:idle", self.keys.owners())).arg(left.as_secs_f64().max(0.001));
            return pause.query_async(&mut self.waiting).await;
        }
        wait.arg(self.streams.keys().collect::<Vec<_>>());
        wait.arg(self.streams.values().map(|stream| &stream.reached).collect::<Vec<_>>());
        wait.query_async(&mut self.waiting).await
    }
}
