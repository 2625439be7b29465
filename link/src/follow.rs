//! The leader's task that replicates a source.
//!
//! It keeps no state of its own. After any error, and on a new leader, it starts again from the link's replicated
//! state.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::{Dialect, Link, LinkPosition, LinkStep, level};
use tokio::time::sleep;

use crate::address::Credentials;
use crate::cluster::{Guard, Topology, moving};
use crate::connection::{Reply, greet};
use crate::error::{Error, Result, shown};
use crate::input::{Input, Sink};
use crate::links::{Links, Progress};
use crate::rdb::{self, Options, Summary};
use crate::scan;
use crate::source::{REFUSES, continues, discover, have_same_slots, is_related, refusal};
use crate::spool::Spool;
use crate::state::{Description, Shard, Writer, set_error};
use crate::stream::{Batch, next_batch};

/// The first pause before another attempt, the longest, and the longest before another load, which costs the source a
/// fork.
const PAUSES: [Duration; 3] = [Duration::from_millis(100), Duration::from_secs(2), Duration::from_secs(30)];
/// Interval at which the link checks whether other nodes serve the source. The replication stream does not announce
/// that.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// A source that is no cluster is checked only after this time without even a PING.
const QUIET_MS: u64 = 12_000;
/// Time after which an import without requests is discarded.
const ABANDONED_MS: u64 = 60_000;

/// Runs on every member, as long as the process does.
pub async fn run(links: Arc<Links>) {
    let (engine, group) = (links.executor.engine(), links.executor.group());
    let identity = || (links.link().map(|link| (link.id, link.error.is_empty())), links.site_credentials_id());
    loop {
        let (seen, leads) = (identity(), group.is_leader());
        tokio::select! {
            biased;
            () = engine.reconfigured().until(|| identity() != seen) => {}
            () = group.leadership().until(|| group.is_leader() != leads) => {}
            () = attend(&links, leads) => {}
        }
        *links.progress.lock() = Progress::default();
    }
}

/// Does what the present link needs, and keeps this member's copy of the credentials current, also for a site. Never
/// returns.
async fn attend(links: &Links, leads: bool) {
    let mut pause = PAUSES[0];
    loop {
        let link = links.link();
        let is_used = |id| links.link().is_some_and(|link| link.id == id) || links.site_credentials_id() == Some(id);
        let is_unused = || links.credentials.owner().is_some_and(|id| !is_used(id));
        if is_unused() {
            let _changing = links.changing.lock().await;
            // This member may lag, or replay its log.
            let latest = links.executor.latest_revision().await;
            let known = links.executor.engine().known(|view| view.revision());
            if latest.is_ok_and(|latest| latest <= known) && is_unused() {
                let _ = links.credentials.set(None).await;
            }
        }
        match link {
            None if links.credentials.owner() == links.site_credentials_id() => std::future::pending().await,
            Some(link) if leads && link.follows && link.error.is_empty() => {
                let Err(error) = replicate(links).await;
                let was_scanning = links.progress.lock().scan.take().is_some();
                let was_connected = was_scanning || !std::mem::take(&mut links.progress.lock().spools).is_empty();
                let needs_load = links.link().is_some_and(|link| link.is_loading);
                pause = match (was_connected, needs_load) {
                    (true, false) => PAUSES[0],
                    (true, true) => PAUSES[2].min(4 * pause),
                    (false, _) => PAUSES[1].min(2 * pause),
                };
                report(links, error).await;
            }
            Some(link)
                if leads && !link.follows && links.executor.engine().now_ms() > link.changed_ms + ABANDONED_MS =>
            {
                tracing::warn!("discarding an import whose client has gone");
                let _ = Writer::of(&links.router, &link).attempt(&LinkStep::End).await;
            }
            link => {
                if let Some(link) = link {
                    let _ = links.credentials_of(&link).await;
                }
                let _ = links.site_credentials().await;
                pause = PAUSES[1];
            }
        }
        sleep(pause).await;
    }
}

async fn report(links: &Links, error: Error) {
    let link = links.link().filter(|link| link.error.is_empty());
    // What the link's state gets as its error. An empty one undoes the stop at a key that moves.
    let (text, stop) = match error {
        Error::Fatal(error) if link.as_ref().is_some_and(|link| Description::of(link).is_move(&error)) => {
            (format!("{error}; {}", moving()), Some(String::new()))
        }
        Error::Fatal(error) => (error.clone(), Some(error)),
        error => (error.to_string(), None),
    };
    if links.progress.lock().error.replace(text.clone()).as_ref() != Some(&text) {
        tracing::warn!(error = %text, "the link does not proceed");
    }
    if let (Some(error), Some(link)) = (stop, link) {
        let failed_shard = if links.router.level() >= level::ROUTED_LINKS { Link::BETWEEN_COMMANDS } else { 0 };
        let _ = set_error(&links.router, Link { error, failed_shard, ..link }).await;
    }
}

/// A shard's answer to PSYNC.
struct Sync {
    input: Input<Spool>,
    history: String,
    dialect: Dialect,
    /// The offset at which the stream begins, if an RDB file comes first.
    full_from: Option<u64>,
}

async fn replicate(links: &Links) -> Result<Infallible> {
    let mut link = links.following().await?;
    let (credentials, mut description) = (links.credentials_of(&link).await?, Description::of(&link));
    let topology = discover(&description, &credentials).await?;
    if description.scan_rate.is_some() {
        description.shards = topology.shards;
        return tokio::select! {
            biased;
            ended = Box::pin(scan::run(links, link, description.clone(), &credentials)) => ended,
            changed = watch(links, &description, &credentials) => changed,
        };
    }
    let (mut shards, mut writer) = (topology.shards.clone(), Writer::of(&links.router, &link));
    let is_same = continues(&topology, &description.shards, &credentials).await;
    if is_same {
        shards
            .iter_mut()
            .zip(&description.shards)
            .for_each(|(shard, before)| shard.history.clone_from(&before.history));
    }
    let start = |positions: Option<&[LinkPosition]>| {
        let mut all = Vec::new();
        for (nth, shard) in shards.iter().enumerate() {
            all.push(psync(links, shard, &credentials, positions.map(|all| all[nth].offset), nth));
        }
        try_join_all(all)
    };
    // During a migration, nobody can tell which of the deletions since the last connection were moves.
    let resumes = is_same && !link.is_loading && topology.open.is_empty();
    if !resumes {
        if is_same && link.has_loaded {
            // An invisible migration may be the reason for this load, which would lack its keys.
            topology
                .check_complete()
                .map_err(|error| Error::Temporary(format!("the cluster {REFUSES} in full: {error}")))?;
        }
        topology.check_quiet(&credentials).await?;
    }
    let mut syncs = start(resumes.then_some(&link.positions)).await;
    let full = syncs.iter().flatten().filter(|sync| sync.full_from.is_some()).count();
    if (1..shards.len()).contains(&full) {
        drop(syncs);
        syncs = start(None).await;
    }
    if let Err(Error::Fatal(error)) = &syncs {
        writer.step(&LinkStep::Set(Link { error: error.clone(), is_loading: true, ..link.clone() })).await?;
    }
    let mut syncs = syncs?;
    *links.progress.lock() = Progress {
        spools: syncs.iter().map(|sync| sync.input.source.counters.clone()).collect(),
        ..Progress::default()
    };
    description.shards = shards;
    if full > 0 {
        load(&mut writer, &mut link, &mut description, &mut syncs, (&topology, &credentials)).await?;
    }
    description.shards.iter_mut().zip(&syncs).for_each(|(shard, sync)| shard.history.clone_from(&sync.history));
    link.description = description.encode();
    if links.router.level() >= level::DIALECTS {
        link.set_dialects(syncs.iter().map(|sync| sync.dialect));
    }
    writer.step(&if full > 0 { LinkStep::Commit(link.clone()) } else { LinkStep::Set(link.clone()) }).await?;
    tracing::info!(
        source = description.shards[0].nodes[0],
        offset = link.positions[0].offset,
        "the link follows its source"
    );
    tokio::select! {
        biased;
        ended = stream(&mut writer, link, syncs, topology.guards(&credentials)) => ended,
        changed = watch(links, &description, &credentials) => changed,
    }
}

/// Asks for the stream after `offset`, or for all data.
async fn psync(
    links: &Links,
    shard: &Shard,
    credentials: &Credentials,
    offset: Option<u64>,
    nth: usize,
) -> Result<Sync> {
    let (mut connection, info) = greet(&shard.nodes[0], credentials).await?;
    if !shard.history.is_empty() && !is_related(&info, &shard.history) {
        if info.get("master_link_status") == "down" {
            return Err(Error::Temporary(format!("only {} answers, a replica with other data", connection.address)));
        }
        return Err(Error::Fatal(format!(
            "{} does not continue the data that the group has copied, perhaps because it has restarted: to replace the \
             group's data with what it holds now, run 'quorate follow resume'",
            connection.address
        )));
    }
    // Older servers reject some of these.
    for words in [["REPLCONF", "capa", "eof"], ["REPLCONF", "capa", "psync2"]] {
        connection.ask(&words).await?;
    }
    // Without a version, Valkey cannot send fields with a TTL. With one, CLUSTER SETSLOT fails unless the link
    // acknowledges it.
    let has_field_ttls =
        |line: &String| line.split_once("keys_with_volatile_items=").is_some_and(|(_, n)| !n.starts_with('0'));
    // Quorate would take the link for Valkey, which can hold neither search indexes nor Bloom filters.
    if !info.is_quorate() && (shard.id.is_empty() || info.0.values().any(has_field_ttls)) {
        connection.ask(&["REPLCONF", "version", "9.0.0"]).await?;
    }
    let (id, next) = offset.map_or(("?", "-1".into()), |offset| (&shard.history[..], (offset + 1).to_string()));
    let reply = match connection.ask(&["PSYNC", id, &next]).await {
        Ok(Reply::Error(error)) => return Err(Error::Temporary(refusal(&connection.address, "PSYNC", &error))),
        Err(error) => return Err(Error::Temporary(format!("{} does not answer PSYNC: {error}", connection.address))),
        Ok(reply) => reply,
    };
    let (history, full_from) = match reply.text().split(' ').collect::<Vec<_>>()[..] {
        ["CONTINUE"] if offset.is_some() => (id, None),
        ["CONTINUE", id] if offset.is_some() => (id, None),
        ["FULLRESYNC", id, from] if from.parse::<i64>().is_ok_and(|from| from >= 0) => (id, from.parse().ok()),
        _ => {
            return Err(Error::Temporary(format!(
                "{} answers PSYNC with: {}",
                connection.address,
                shown(reply.bytes())
            )));
        }
    };
    let settings = &links.tenant.settings;
    let limit = if cfg!(madsim) { 0 } else { settings.link_spool_bytes() };
    let input = Spool::start(connection, settings.dir().join(format!("link-spool-{nth}")), limit);
    let dialect = if info.is_quorate() { Dialect::Quorate } else { Dialect::of_redis(info.get("redis_version")) };
    Ok(Sync { input, history: history.to_owned(), dialect, full_from })
}

/// Loads the files of all shards into the staged databases, and prepares the link for their commit.
async fn load(
    writer: &mut Writer<'_>,
    link: &mut Link,
    description: &mut Description,
    syncs: &mut [Sync],
    (topology, credentials): (&Topology, &Credentials),
) -> Result<()> {
    tracing::info!(source = description.shards[0].nodes[0], "the link loads all data of its source");
    // The former histories stay until the commit: they belong to the data that the group has.
    let (positions, described) = (vec![LinkPosition::default()], description.encode());
    writer
        .step(&LinkStep::Set(Link {
            is_loading: true,
            skips: false,
            positions,
            description: described,
            ..link.clone()
        }))
        .await?;
    let offsets: Vec<u64> = syncs.iter().filter_map(|sync| sync.full_from).collect();
    topology.check_snapshots(&offsets, credentials).await?;
    let mut flush = Vec::new();
    put_command(&mut flush, &[b"FUNCTION", b"FLUSH"]);
    writer.send(&flush).await?;
    let (options, mut summary) =
        (Options { skips_unsupported: description.skips_unsupported, ..Options::default() }, Summary::default());
    link.positions.clear();
    for Sync { input, full_from, .. } in syncs {
        let head = input.line().await?;
        input.offset = 0;
        rdb::read(input, writer, options, &mut summary).await?;
        let is_whole = match head.strip_prefix(b"$EOF:") {
            Some(mark) => input.take(mark.len()).await? == mark,
            None => *head == *format!("${}", input.offset).as_bytes(),
        };
        let offset = full_from
            .filter(|_| is_whole)
            .ok_or_else(|| Error::Temporary("the RDB file does not end as announced".into()))?;
        link.positions.push(LinkPosition { offset, db: summary.stream_db });
    }
    if summary.skipped > 0 {
        tracing::warn!(count = summary.skipped, keys = ?summary.skipped_keys, "the link has left out unsupported values");
    }
    if !summary.skipped_indexes.is_empty() {
        tracing::warn!(indexes = ?summary.skipped_indexes, "the link has left out search indexes with unsupported features");
    }
    description.skipped_keys = summary.skipped;
    (link.is_loading, link.has_loaded, link.skips) = (false, true, false);
    Ok(())
}

/// The replication stream of a shard.
struct Feed<'a> {
    nth: usize,
    input: Input<Spool>,
    guard: Option<Guard<'a>>,
}

impl Feed<'_> {
    /// The next batch; `None` if the link must load all data again.
    async fn receive(mut self) -> Result<(Option<Batch>, Self)> {
        let closed = || Error::Temporary("the source has closed the connection".into());
        let batch = next_batch(&mut self.input).await?.ok_or_else(closed)?;
        let needs_load = match &mut self.guard {
            Some(guard) => guard.needs_load(&batch, self.input.offset).await?,
            None => false,
        };
        Ok(((!needs_load).then_some(batch), self))
    }
}

/// Applies the commands of all shards.
async fn stream(writer: &mut Writer<'_>, link: Link, syncs: Vec<Sync>, guards: Vec<Guard<'_>>) -> Result<Infallible> {
    let (mut guards, mut batches) = (guards.into_iter(), FuturesUnordered::new());
    for (nth, Sync { mut input, .. }) in syncs.into_iter().enumerate() {
        input.offset = link.positions[nth].offset;
        input.source.counters.committed.store(input.offset, Relaxed);
        input.source.counters.ack.notify_one();
        batches.push(Feed { nth, input, guard: guards.next() }.receive());
    }
    while let Some((Some(batch), feed)) = batches.next().await.transpose()? {
        if writer.router.level() >= level::DIALECTS && link.dialect(feed.nth).is_none() {
            return Err(Error::Temporary("the members were upgraded, so the link connects again".into()));
        }
        writer.shard = feed.nth;
        writer.send(&batch.commands).await?;
        let counters = &feed.input.source.counters;
        counters.committed.store(feed.input.offset, Relaxed);
        if batch.wants_ack {
            counters.ack.notify_one();
        }
        batches.push(feed.receive());
    }
    writer.step(&LinkStep::Set(Link { is_loading: true, ..link })).await?;
    Err(moving())
}

/// Returns when the link should replicate other nodes.
async fn watch(links: &Links, description: &Description, credentials: &Credentials) -> Result<Infallible> {
    let known = &description.shards;
    loop {
        sleep(WATCH_EVERY).await;
        let is_quiet = links.link().is_some_and(|link| links.executor.engine().now_ms() > link.changed_ms + QUIET_MS);
        if (description.is_cluster() || is_quiet)
            && let Ok(Topology { shards, .. }) = discover(description, credentials).await
            && (!have_same_slots(&shards, known)
                || shards.iter().zip(known).any(|(now, then)| now.nodes[0] != then.nodes[0]))
        {
            return Err(Error::Temporary("other nodes serve the source now".into()));
        }
    }
}
