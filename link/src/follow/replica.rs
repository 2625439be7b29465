//! Brings the link to the point where it can apply the source's streams: it resumes them, or loads all data first.
//!
//! A load goes to the *staged* databases, and one commit replaces the visible ones. So clients keep the last complete
//! copy meanwhile. Invariant: either all shards of the source resume, or all are loaded.

use futures_util::future::try_join_all;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::{Dialect, Link, LinkPosition, LinkStep, level};

use super::psync::{ShardStream, psync};
use crate::address::Credentials;
use crate::cluster::Topology;
use crate::description::Description;
use crate::error::{Error, Result};
use crate::event_rules::EventRules;
use crate::input::Sink;
use crate::links::{FollowStatus, Links};
use crate::rdb::{self, Options, Summary};
use crate::refusal::REFUSES;
use crate::source::continues;
use crate::writer::Writer;

/// The link in its role as a replica of the source.
pub(super) struct Replica<'a> {
    pub(super) links: &'a Links,
    pub(super) credentials: &'a Credentials,
    pub(super) topology: &'a Topology,
    pub(super) writer: Writer<'a>,
    /// The state of the link that the next step commits, and its decoded description.
    pub(super) link: Link,
    pub(super) description: Description,
}

/// What the link asks the masters for.
#[derive(Clone, Copy)]
enum Start {
    /// The commands after the link's positions. A master may send a snapshot nevertheless.
    Resume,
    /// A snapshot, and the commands after it.
    Load,
}

impl Replica<'_> {
    /// Connects to all shards, loads their snapshots if necessary, and commits the link's new state. Returns the
    /// streams, each of which continues at its position in `self.link`.
    pub(super) async fn synchronize(&mut self) -> Result<Vec<ShardStream>> {
        let start = self.plan().await?;
        let mut streams = self.connect(start).await?;
        let spools = streams.iter().map(|stream| stream.input.source.progress.clone()).collect();
        *self.links.follow_status.lock() = FollowStatus { spools, ..FollowStatus::default() };

        // A member without a majority lists no rules, but still has changes to send.
        if streams[0].dialect == Dialect::Quorate
            && let Ok(rules) = EventRules::read(self.description.shards[0].address(), self.credentials).await
        {
            self.description.event_rules = rules;
        }

        let has_snapshots = count_snapshots(&streams) > 0;
        if has_snapshots {
            self.load(&mut streams).await?;
        }

        for (shard, stream) in self.description.shards.iter_mut().zip(&streams) {
            shard.history.clone_from(&stream.history);
        }
        self.link.description = self.description.encode();
        if self.links.router.level() >= level::DIALECTS {
            self.link.set_dialects(streams.iter().map(|stream| stream.dialect));
        }

        let link = self.link.clone();
        let step = if has_snapshots { LinkStep::Commit(link) } else { LinkStep::Set(link) };
        self.writer.step(&step).await?;
        tracing::info!(
            source = self.description.shards[0].address(),
            offset = self.link.positions[0].offset,
            "the link follows its source"
        );
        Ok(streams)
    }

    /// Puts the present shards into the description, and decides how to start. Fails if a load is needed, but would be
    /// incomplete.
    async fn plan(&mut self) -> Result<Start> {
        let former = std::mem::replace(&mut self.description.shards, self.topology.shards.clone());
        let has_same_shards = continues(self.topology, &former, self.credentials).await;
        if has_same_shards {
            for (shard, former) in self.description.shards.iter_mut().zip(former) {
                shard.history = former.history;
            }
        }

        // During a migration, nobody can tell which of the deletions since the last connection were moves.
        let is_migrating = !self.topology.open_migrations.is_empty();
        if has_same_shards && !self.link.is_loading && !is_migrating {
            return Ok(Start::Resume);
        }

        if has_same_shards && self.link.has_loaded {
            // An invisible migration may be the reason for this load, which would lack its keys.
            let refused = |error| Error::Temporary(format!("the cluster {REFUSES} in full: {error}"));
            self.topology.check_complete().map_err(refused)?;
        }
        self.topology.check_quiet(self.credentials).await?;
        Ok(Start::Load)
    }

    /// Opens the streams of all shards. Either all begin with a snapshot, or none does.
    async fn connect(&mut self, start: Start) -> Result<Vec<ShardStream>> {
        let mut opened = self.open_streams(start).await;
        let is_mixed = opened.as_ref().is_ok_and(|streams| (1..streams.len()).contains(&count_snapshots(streams)));
        if is_mixed {
            drop(opened);
            opened = self.open_streams(Start::Load).await;
        }

        // The source has other data. If an operator resumes the link nevertheless, it must load.
        if let Err(Error::Fatal(error)) = &opened {
            let stopped = Link { error: error.clone(), is_loading: true, ..self.link.clone() };
            self.writer.step(&LinkStep::Set(stopped)).await?;
        }
        opened
    }

    async fn open_streams(&self, start: Start) -> Result<Vec<ShardStream>> {
        let mut handshakes = Vec::new();
        for (nth, shard) in self.description.shards.iter().enumerate() {
            let offset = match start {
                Start::Resume => Some(self.link.positions[nth].offset),
                Start::Load => None,
            };
            handshakes.push(psync(self.links, nth, shard, offset, self.credentials));
        }
        try_join_all(handshakes).await
    }

    /// Loads the snapshots of all shards into the staged databases, and prepares `self.link` for their commit.
    async fn load(&mut self, streams: &mut [ShardStream]) -> Result<()> {
        tracing::info!(source = self.description.shards[0].address(), "the link loads all data of its source");
        // The former histories stay until the commit: they belong to the data that the group has.
        let loading = Link {
            is_loading: true,
            skips: false,
            positions: vec![LinkPosition::default()],
            description: self.description.encode(),
            ..self.link.clone()
        };
        self.writer.step(&LinkStep::Set(loading)).await?;

        let offsets: Vec<u64> = streams.iter().filter_map(|stream| stream.snapshot_offset).collect();
        self.topology.check_snapshots(&offsets, self.credentials).await?;

        // The libraries of the source replace those of the tenant.
        let mut flush = Vec::new();
        put_command(&mut flush, &[b"FUNCTION", b"FLUSH"]);
        self.writer.send(&flush).await?;

        let mut summary = Summary::default();
        self.link.positions.clear();
        for stream in streams {
            let position = self.load_snapshot(stream, &mut summary).await?;
            self.link.positions.push(position);
        }
        log_omissions(&summary);

        self.description.skipped_keys = summary.skipped;
        self.link.is_loading = false;
        self.link.has_loaded = true;
        self.link.skips = false;
        Ok(())
    }

    /// Loads the RDB file at the start of a stream. Returns the position of the commands after it.
    async fn load_snapshot(&mut self, stream: &mut ShardStream, summary: &mut Summary) -> Result<LinkPosition> {
        // The first line is `$LENGTH`, or `$EOF:MARK` if that mark follows the file.
        let input = &mut stream.input;
        let announcement = input.line().await?;

        input.offset = 0;
        let options = Options { skips_unsupported: self.description.skips_unsupported, ..Options::default() };
        rdb::read(input, &mut self.writer, options, summary).await?;

        let ends_as_announced = match announcement.strip_prefix(b"$EOF:") {
            Some(mark) => input.take(mark.len()).await? == mark,
            None => *announcement == *format!("${}", input.offset).as_bytes(),
        };
        match stream.snapshot_offset {
            Some(offset) if ends_as_announced => Ok(LinkPosition { offset, db: summary.stream_db }),
            _ => Err(Error::Temporary("the RDB file does not end as announced".into())),
        }
    }
}

fn count_snapshots(streams: &[ShardStream]) -> usize {
    streams.iter().filter(|stream| stream.snapshot_offset.is_some()).count()
}

/// Logs the keys and the indexes that a load has left out.
fn log_omissions(summary: &Summary) {
    if summary.skipped > 0 {
        tracing::warn!(
            count = summary.skipped,
            keys = ?summary.skipped_keys,
            "the link has left out unsupported values"
        );
    }
    if !summary.skipped_indexes.is_empty() {
        tracing::warn!(
            indexes = ?summary.skipped_indexes,
            "the link has left out search indexes with unsupported features"
        );
    }
}
