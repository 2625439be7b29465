//! The keyspace notifications of a source: checks that it sends them, and collects the keys that they name.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Signal;
use tokio::time::{sleep, timeout};

use crate::address::Credentials;
use crate::connection::{Connection, Reply, greet};
use crate::error::{Error, Result};
use crate::state::Shard;

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
/// Maximum time between a response to PING and the next PING. An idle subscription receives nothing, so only a PING
/// shows that its connection is broken.
const PING_EVERY: Duration = Duration::from_secs(5);
/// Maximum size of a [`KeySet`].
const SET_BYTES: usize = 32 << 20;
/// A command for each class of notifications, with its arguments after the key. Its event has its name.
const PROBES: [&str; 6] = ["rpush 1", "sadd 1", "hset 1 1", "zadd 1 1", "xadd * 1 1", "set 1 px 1"];
/// The start of the keys that they write.
const PROBE_PREFIX: &str = "quorate-probe-";

/// Keys, each with its database.
#[derive(Default)]
pub(crate) struct KeySet {
    pub(crate) keys: BTreeSet<(u16, Vec<u8>)>,
    bytes: usize,
    /// Some did not fit, so only a scan finds them.
    pub(crate) is_incomplete: bool,
}

impl KeySet {
    pub(crate) fn add(&mut self, db: u16, key: &[u8]) {
        self.is_incomplete |= self.bytes > SET_BYTES;
        if !self.is_incomplete && self.keys.insert((db, key.to_vec())) {
            self.bytes += key.len() + 64;
        }
    }
}

#[derive(Default)]
pub(crate) struct Received {
    pub(crate) changed: KeySet,
    /// The number of changes that clients have caused.
    pub(crate) writes: u64,
    /// Hashes change without a writer.
    pub(crate) has_expiring_fields: bool,
    /// The number of calls of [`Inbox::flush`], and of the nodes that have answered the last one.
    flushes: (u64, usize),
}

/// What the subscriptions to all nodes have received.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(crate) received: Mutex<Received>,
    pub(crate) signal: Signal,
    wants_ping: Signal,
}

impl Inbox {
    /// Waits for all notifications that this many nodes have sent so far.
    pub(crate) async fn flush(&self, nodes: usize) {
        let flush = self.received.lock().flushes.0 + 1;
        self.received.lock().flushes = (flush, 0);
        self.wants_ping.notify();
        self.signal.until(|| self.received.lock().flushes.1 == nodes).await;
    }

    /// Reads a subscription until it fails.
    pub(crate) async fn listen(&self, mut subscription: Connection) -> Result<Infallible> {
        let (mut answered, mut ping, mut follows_field_expiry) = (0, None, false);
        loop {
            let wanted = self.wants_ping.until(|| self.received.lock().flushes.0 > answered);
            tokio::select! {
                biased;
                _ = timeout(PING_EVERY, wanted), if ping.is_none() => {
                    ping = Some(self.received.lock().flushes.0);
                    subscription.send(PING).await?;
                }
                arrived = subscription.input.has(1) => arrived.map(drop)?,
            }
            let reply = subscription.reply().await?;
            let received = &mut *self.received.lock();
            match notification(&reply) {
                // The link's own reads cause it.
                Some((_, _, b"keymiss")) => {}
                Some((db, key, event)) => {
                    // The expiry of the last field deletes its key.
                    let is_removal = matches!(event, b"expired" | b"hexpired" | b"evicted")
                        || follows_field_expiry && event == b"del";
                    received.writes += u64::from(!is_removal && !key.starts_with(PROBE_PREFIX.as_bytes()));
                    follows_field_expiry = event == b"hexpired";
                    received.has_expiring_fields |= follows_field_expiry;
                    received.changed.add(db, key);
                }
                None if is_pong(&reply)? => {
                    let flush = ping.take().unwrap_or(answered);
                    received.flushes.1 += usize::from(flush > answered);
                    answered = flush;
                }
                None => {}
            }
            self.signal.notify();
        }
    }
}

/// The database, the key and the event.
fn notification(reply: &Reply) -> Option<(u16, &[u8], &[u8])> {
    let [_, _, channel, message] = reply.items() else { return None };
    let (kind, rest) = channel.bytes().split_at_checked("__keyspace@".len())?;
    let (db, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
    let (db, name) = (std::str::from_utf8(db).ok()?.parse().ok()?, rest.strip_prefix(b"__:")?);
    Some(if kind == b"__keyspace@" { (db, name, message.bytes()) } else { (db, message.bytes(), name) })
}

fn is_pong(reply: &Reply) -> Result<bool> {
    match reply {
        Reply::Error(error) => Err(Error::Temporary(format!("the source answers PING with: {error}"))),
        reply => Ok(reply.items().first().is_some_and(|first| first.text() == "pong")),
    }
}

/// Subscribes to the notifications of a master. Fails unless it sends all that the link needs. Also returns their
/// kind, `K` or `E`. If the master accepts no probe at present, there is none, and the subscription covers both.
pub(crate) async fn subscribe(
    shard: &Shard,
    credentials: &Credentials,
    random: u64,
) -> Result<(Connection, Option<char>)> {
    let (mut node, info) = greet(&shard.nodes[0], credentials).await?;
    if info.is_quorate() {
        return Err(Error::Fatal(format!("{} is Quorate: follow it without --scan", node.address)));
    }
    let setting = node.ask(&["CONFIG", "GET", "notify-keyspace-events"]).await?;
    for (flag, pattern) in [('K', "__keyspace@*"), ('E', "__keyevent@*")] {
        let mut subscription = Connection::open(&node.address, credentials).await?;
        subscription.call(&["PSUBSCRIBE", pattern]).await?;
        let is_complete = match setting.items().get(1).map(Reply::text) {
            Some(on) => {
                Some(on.contains(flag) && (on.contains('A') || "g$lshztxe".chars().all(|class| on.contains(class))))
            }
            None if shard.slots.is_empty() && !shard.id.is_empty() => None,
            None => probe(&mut node, &mut subscription, &unused_key(shard, random)).await.map_err(|error| {
                Error::Temporary(format!("cannot test the notifications with a temporary key: {error}"))
            })?,
        };
        match is_complete {
            Some(true) => return Ok((subscription, Some(flag))),
            Some(false) => {}
            None => {
                // The reply may follow notifications, and the listener ignores it.
                subscription.ask(&["PSUBSCRIBE", if flag == 'K' { "__keyevent@*" } else { "__keyspace@*" }]).await?;
                return Ok((subscription, None));
            }
        }
    }
    Err(Error::Fatal(format!(
        "{} does not send all keyspace notifications: add KA to its notify-keyspace-events, and to that of its replicas",
        node.address
    )))
}

/// Fails unless a new link can scan this master.
pub(crate) async fn check_scan(shard: &Shard, credentials: &Credentials, random: u64) -> Result<()> {
    let ((mut node, info), key) = (greet(&shard.nodes[0], credentials).await?, unused_key(shard, random));
    info.check_master(&node.address)?;
    node.scan(0, 1).await?;
    node.libraries().await?;
    let (_, kind) = subscribe(shard, credentials, random).await?;
    if shard.id.is_empty() || !shard.slots.is_empty() {
        node.call(&["DUMP", &key]).await?;
        let untested = format!("{} rejects writes, so the link cannot test its notifications", node.address);
        kind.ok_or(Error::Temporary(untested))?;
    }
    Ok(())
}

fn unused_key(shard: &Shard, random: u64) -> String {
    (0..)
        .map(|nth| format!("{PROBE_PREFIX}{random:x}-{nth}"))
        .find(|key| shard.owns(key.as_bytes()))
        .unwrap_or_default()
}

/// Whether a key causes the notifications of all types, and of its expiry. `None` if the master is full or fenced.
async fn probe(node: &mut Connection, subscription: &mut Connection, key: &str) -> Result<Option<bool>> {
    let mut missing = vec!["del", "expired"];
    let mut commands = vec![vec!["MULTI"]];
    for mut words in PROBES.map(|line| Vec::from_iter(line.split(' '))) {
        words.insert(1, key);
        missing.push(words[0]);
        commands.extend([vec!["DEL", key], words]);
    }
    for words in commands.into_iter().chain([vec!["EXEC"]]) {
        if let Reply::Error(error) = node.ask(&words).await? {
            let rejects_writes = error.split(' ').any(|word| matches!(word, "OOM" | "NOREPLICAS" | "MISCONF" | "ASK"));
            return if rejects_writes { Ok(None) } else { Err(Error::Temporary(format!("{}: {error}", node.address))) };
        }
    }
    sleep(Duration::from_millis(10)).await;
    node.call(&["EXISTS", key]).await?;
    subscription.send(PING).await?;
    loop {
        let reply = subscription.reply().await?;
        if is_pong(&reply)? {
            return Ok(Some(missing.is_empty()));
        }
        missing.retain(|event| notification(&reply) != Some((0, key.as_bytes(), event.as_bytes())));
    }
}
