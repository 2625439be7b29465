//! Applies the replication streams of all shards of the source, batch by batch.
//!
//! The streams are read concurrently, but one [`Writer`] commits their batches in turn. Invariant: a master is sent an
//! acknowledgement only for an offset that the group has committed.

use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_keyspace::{Link, LinkStep, level};

use super::psync::ShardStream;
use crate::cluster::{Guard, keys_are_moving};
use crate::error::{Error, Result};
use crate::input::{Input, Sink};
use crate::spool::Spool;
use crate::stream::{Batch, next_batch};
use crate::writer::Writer;

/// Reads the stream of one shard.
struct StreamReader<'a> {
    /// The index of the shard among the link's positions.
    shard: usize,
    input: Input<Spool>,
    /// Only the masters of a cluster have a guard.
    guard: Option<Guard<'a>>,
}

/// What a stream has delivered.
struct Arrival<'a> {
    batch: Batch,
    /// The batch may belong to a move. So the link must not apply it, but load all data again.
    needs_load: bool,
    /// The reader, which waits until the batch is committed.
    reader: StreamReader<'a>,
}

impl<'a> StreamReader<'a> {
    /// Waits for the next batch.
    async fn receive(mut self) -> Result<Arrival<'a>> {
        let closed = || Error::Temporary("the source has closed the connection".into());
        let batch = next_batch(&mut self.input).await?.ok_or_else(closed)?;
        let needs_load = match &mut self.guard {
            Some(guard) => guard.needs_load(&batch, self.input.offset).await?,
            None => false,
        };
        Ok(Arrival { batch, needs_load, reader: self })
    }

    /// Lets the spool acknowledge all bytes that were read.
    fn mark_committed(&self) {
        self.input.source.progress.committed_offset.store(self.input.offset, Relaxed);
    }

    fn acknowledge_now(&self) {
        self.input.source.progress.ack_now.notify_one();
    }
}

/// Applies the commands of all shards from the link's positions on, until something fails or keys move.
pub(super) async fn apply_streams(
    writer: &mut Writer<'_>,
    link: Link,
    streams: Vec<ShardStream>,
    guards: Vec<Guard<'_>>,
) -> Result<Infallible> {
    let mut guards = guards.into_iter();
    let mut arrivals = FuturesUnordered::new();
    for (shard, ShardStream { mut input, .. }) in streams.into_iter().enumerate() {
        input.offset = link.positions[shard].offset;
        let reader = StreamReader { shard, input, guard: guards.next() };
        reader.mark_committed();
        reader.acknowledge_now();
        arrivals.push(reader.receive());
    }

    while let Some(arrival) = arrivals.next().await {
        let Arrival { batch, needs_load, reader } = arrival?;
        if needs_load {
            break;
        }
        // Only a new connection records the dialects.
        let lacks_dialect = writer.router.level() >= level::DIALECTS && link.dialect(reader.shard).is_none();
        if lacks_dialect {
            return Err(Error::Temporary("the members were upgraded, so the link connects again".into()));
        }

        writer.shard = reader.shard;
        writer.send(&batch.commands).await?;

        reader.mark_committed();
        if batch.wants_ack {
            reader.acknowledge_now();
        }
        arrivals.push(reader.receive());
    }

    // The next attempt loads, even on another leader.
    writer.step(&LinkStep::Set(Link { is_loading: true, ..link })).await?;
    Err(keys_are_moving())
}
