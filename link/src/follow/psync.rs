//! The handshake with which the link becomes a replica of one node.

use quorate_keyspace::Dialect;

use crate::address::Credentials;
use crate::bloom_settings;
use crate::connection::{Connection, Info, Node, Reply, greet};
use crate::description::SourceShard;
use crate::error::{Error, Result, shown};
use crate::input::Input;
use crate::links::Links;
use crate::refusal::refusal;
use crate::spool::Spool;

/// The replication stream of one shard of the source, after the reply to PSYNC.
pub(super) struct ShardStream {
    pub(super) input: Input<Spool>,
    /// The id of the stream.
    pub(super) history: String,
    pub(super) dialect: Dialect,
    /// If an RDB file precedes the commands: the offset at which the node has taken that snapshot.
    pub(super) snapshot_offset: Option<u64>,
}

/// A positive reply to PSYNC. See [`ShardStream`] for the fields.
struct Accepted {
    history: String,
    snapshot_offset: Option<u64>,
}

/// Asks the `nth` shard of the source for its stream after `offset`, or else for all data.
pub(super) async fn psync(
    links: &Links,
    nth: usize,
    shard: &SourceShard,
    offset: Option<u64>,
    credentials: &Credentials,
) -> Result<ShardStream> {
    let Node { mut connection, info } = greet(shard.address(), credentials).await?;
    check_history(shard, &info)?;
    if nth == 0 {
        bloom_settings::copy(&mut connection, &links.router, &links.tenant.settings).await?;
    }
    announce_capabilities(&mut connection, shard, &info).await?;
    let Accepted { history, snapshot_offset } = request_stream(&mut connection, &shard.history, offset).await?;

    let settings = &links.tenant.settings;
    let limit_bytes = if cfg!(madsim) { 0 } else { settings.link_spool_bytes() };
    let input = Spool::start(connection, settings.dir().join(format!("link-spool-{nth}")), limit_bytes);

    let dialect = if info.is_quorate() { Dialect::Quorate } else { Dialect::of_redis(info.get("redis_version")) };
    Ok(ShardStream { input, history, dialect, snapshot_offset })
}

/// Fails if a node has other data than the link has copied. A source that has restarted empty must not erase the copy.
fn check_history(shard: &SourceShard, info: &Info) -> Result<()> {
    if shard.history.is_empty() || info.continues(&shard.history) {
        return Ok(());
    }

    let address = shard.address();
    if info.get("master_link_status") == "down" {
        return Err(Error::Temporary(format!("only {address} answers, a replica with other data")));
    }
    Err(Error::Fatal(format!(
        "{address} does not continue the data that the group has copied, perhaps because it has restarted: to replace \
         the group's data with what it holds now, run 'quorate follow resume'"
    )))
}

/// Tells a node which formats the link reads. Error replies are ignored, because older servers reject some of this.
async fn announce_capabilities(connection: &mut Connection, shard: &SourceShard, info: &Info) -> Result<()> {
    connection.ask(&["REPLCONF", "capa", "eof"]).await?;
    connection.ask(&["REPLCONF", "capa", "psync2"]).await?;

    // Without a version, Valkey cannot send fields with a TTL. With one, CLUSTER SETSLOT fails unless the link
    // acknowledges it. So a cluster gets a version only if it has such fields.
    let counts_field_ttls =
        |line: &String| line.split_once("keys_with_volatile_items=").is_some_and(|(_, count)| !count.starts_with('0'));
    let is_cluster = !shard.id.is_empty();
    let needs_version = !is_cluster || info.fields.values().any(counts_field_ttls);

    // Quorate would take the link for Valkey, which can hold neither search indexes nor Bloom filters.
    if needs_version && !info.is_quorate() {
        connection.ask(&["REPLCONF", "version", "9.0.0"]).await?;
    }
    Ok(())
}

/// Sends PSYNC, and parses the reply.
async fn request_stream(connection: &mut Connection, history: &str, offset: Option<u64>) -> Result<Accepted> {
    let answer = match offset {
        Some(offset) => connection.ask(&["PSYNC", history, &(offset + 1).to_string()]).await,
        None => connection.ask(&["PSYNC", "?", "-1"]).await,
    };

    let address = &connection.address;
    let reply = match answer {
        Ok(Reply::Error(error)) => return Err(Error::Temporary(refusal(address, "PSYNC", &error))),
        Ok(reply) => reply,
        Err(error) => return Err(Error::Temporary(format!("{address} does not answer PSYNC: {error}"))),
    };

    let may_continue = offset.is_some();
    let words: Vec<_> = reply.text().split(' ').collect();
    match words[..] {
        ["CONTINUE"] if may_continue => Ok(Accepted { history: history.to_owned(), snapshot_offset: None }),
        // After a failover, the stream continues under another id.
        ["CONTINUE", id] if may_continue => Ok(Accepted { history: id.to_owned(), snapshot_offset: None }),
        ["FULLRESYNC", id, from] if from.parse::<i64>().is_ok_and(|from| from >= 0) => {
            Ok(Accepted { history: id.to_owned(), snapshot_offset: from.parse().ok() })
        }
        _ => Err(Error::Temporary(format!("{address} answers PSYNC with: {}", shown(reply.bytes())))),
    }
}
