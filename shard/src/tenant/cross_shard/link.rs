//! A link on any number of shards: commits its commands, and reads the keys for its comparisons.
//!
//! Commands are one transaction on all shards, of which each logs only its part
//! (`keyspace/src/keyspace/link/batch.rs`). They become several transactions if one of them fails, if they need too
//! many values from several shards, or if they would outlast a lock.
//!
//! A link has a *version*, which each applied step raises, and which every step names. So a repeated step has no
//! effect. A link either *loads* a full copy of its source, or *follows* its stream of commands. During a load, several
//! transactions can share a version, and the shards remember their *progress* within it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_common::config::ReadMode;
use quorate_keyspace::base::hasher::SLOTS;
use quorate_keyspace::entry::{encode_admitted_unit, encode_link_unit};
use quorate_keyspace::keyspace::link::{
    Batch, Cut, Division, KeyPage, KeySummary, LinkState, Query, ROUTED_BYTES, prefix_len, transactions_len,
};
use quorate_keyspace::level::ROUTED_LINKS;
use quorate_keyspace::{Admission, Buckets, Link, LinkRoute, LinkStep, Proto, UnitHead, UnitKind};
use quorate_raft::blocking;
use tokio::time::Instant;

use super::commit::{Ended, Transaction};
use super::plan::{self, Part};
use super::{commit_everywhere, common_reply};
use crate::shard::executor::{ExecError, Executor, Refusal, Unit};
use crate::tenant::router::{Router, Routes};

/// A smaller batch without copies is divided on the task's thread.
const INLINE_BYTES: usize = 16 << 10;

/// Whole commands of a link, or the end of one. See [`LinkStep::Commands`].
pub struct LinkCommands {
    /// The id of the link.
    pub id: u64,
    /// Its version. During a load, all commands together raise it by one.
    pub version: u64,
    /// The source's shard that has sent them, as an index into the link's positions.
    pub shard: usize,
    /// The commands, in RESP.
    pub bytes: Bytes,
}

/// How [`LinkCommands`] have ended.
pub enum LinkOutcome {
    /// See [`encode_link_unit`].
    Reply(Bytes),
    /// The link follows, and has applied only this many bytes. That has raised its version by one.
    Advanced(usize),
    /// The command at the position of this link fails, for this reason. No shard has applied it.
    Failed(Link, String),
}

impl LinkCommands {
    /// A unit with all commands, from which each shard picks its own.
    fn unrouted(&self) -> Bytes {
        let step = LinkStep::Commands { shard: self.shard, is_partial: false, bytes: &self.bytes };
        encode_link_unit(self.id, self.version, &step)
    }

    /// Interprets the reply to a transaction that has applied these commands up to the byte `end`. `None` if the rest
    /// must follow under the same version.
    fn outcome_of(&self, reply: Bytes, end: usize) -> Option<LinkOutcome> {
        // With the sign, the transaction had no effect, because an earlier call has got ahead.
        let version = self.version;
        let has_kept_version = reply == format!(":{version}\r\n") || reply == format!(":-{version}\r\n");
        if has_kept_version {
            return None;
        }

        let has_rest = end != self.bytes.len();
        if has_rest && reply == format!(":{}\r\n", version + 1) {
            return Some(LinkOutcome::Advanced(end));
        }
        Some(LinkOutcome::Reply(reply))
    }
}

/// The result of one transaction.
enum Sent {
    /// See [`encode_link_unit`].
    Reply(Bytes),
    /// Nothing was applied, because the batch must end earlier.
    Cut(Cut),
}

impl Router {
    /// Applies commands exactly once: during a load, a repeated call continues where an earlier one has ended.
    ///
    /// # Errors
    /// Like [`Executor::commit`](crate::shard::executor::Executor::commit).
    pub async fn send_link_commands(&self, commands: &LinkCommands) -> Result<LinkOutcome, ExecError> {
        loop {
            if let Some(outcome) = self.through_moves(|| self.send_next(commands)).await? {
                return Ok(outcome);
            }
        }
    }

    /// Commits one transaction. Returns `None` if commands are left.
    async fn send_next(&self, commands: &LinkCommands) -> Result<Option<LinkOutcome>, ExecError> {
        let Some(routes) = self.routes() else {
            let reply = self.primary().commit(Unit::of_member(commands.unrouted())).await?;
            return Ok(Some(LinkOutcome::Reply(reply.concat().into())));
        };

        let LinkState { link, progress, has_partial } = self.link_state().await?;
        let is_same_link = link.id == commands.id;

        // The commands are applied already. The shards cannot report that, because they would refuse a command across
        // them before they look at the version.
        if is_same_link && link.version > commands.version && link.error.is_empty() {
            return Ok(Some(LinkOutcome::Reply(format!(":-{}\r\n", link.version).into())));
        }

        // Only the shards can join the pieces of a command, or report why a unit has no effect.
        let is_next = is_same_link && link.version == commands.version && commands.shard < link.positions.len();
        if !is_next || has_partial || progress > commands.bytes.len() {
            let reply = commit_everywhere(&routes, &commands.unrouted()).await?;
            return Ok(Some(LinkOutcome::Reply(reply.concat().into())));
        }

        self.send_routed(&routes, commands, link, progress).await
    }

    /// The link as the primary shard has it. At a level without routed commands, this is the state without a link.
    async fn link_state(&self) -> Result<LinkState, ExecError> {
        if self.level() < ROUTED_LINKS {
            return Ok(LinkState::default());
        }
        LinkState::decode(&self.primary().query_link(&Query::State).await?).map_err(ExecError::invalid)
    }

    /// Commits a batch of the commands from the byte `start` on, of which each shard gets only its own. Returns `None`
    /// if commands are left.
    async fn send_routed(
        &self,
        routes: &Routes,
        commands: &LinkCommands,
        link: Link,
        start: usize,
    ) -> Result<Option<LinkOutcome>, ExecError> {
        let mut parts = empty_parts(routes)?;
        let owners: Vec<Buckets> = parts.iter().map(|part| part.buckets).collect();

        let rest = &commands.bytes[start..];
        let window = self.link_window().load(Relaxed);
        let wanted_bytes = if link.is_loading { rest.len() } else { transactions_len(rest, window) };
        let mut end = start + prefix_len(&rest[..wanted_bytes], ROUTED_BYTES);

        loop {
            let batch = Arc::new(Batch {
                commands: commands.bytes.slice(start..end),
                link: link.clone(),
                shard: commands.shard,
                owners: owners.clone(),
                colocation: routes.colocation().clone(),
            });

            // The client of an import counts versions, so a load keeps its version until its last batch. Otherwise each
            // version names one position, on which `LinkStep::Set` relies.
            let is_last = end == commands.bytes.len();
            let progress = if link.is_loading && !is_last { end as u64 } else { 0 };

            let began = Instant::now();
            let sent = send_batch(routes, &mut parts, batch, progress).await;
            if !link.is_loading {
                self.adapt_link_window(window, end - start, began.elapsed(), &sent);
            }

            match sent? {
                Sent::Cut(Cut::After(bytes)) => end = start + bytes,
                Sent::Cut(Cut::Fails(why)) => return Ok(Some(LinkOutcome::Failed(link, why))),
                Sent::Reply(reply) => return Ok(commands.outcome_of(reply, end)),
            }
        }
    }

    /// Changes the size of the next batches, after one of `bytes` has taken this time. It was chosen for `window`.
    fn adapt_link_window(&self, window: usize, bytes: usize, time: Duration, sent: &Result<Sent, ExecError>) {
        let is_quick = time < self.primary().write_timeout() / 2;
        let has_reply = matches!(sent, Ok(Sent::Reply(_)));

        if has_reply && is_quick {
            self.link_window().store(window.max(2 * bytes), Relaxed);
        } else if !has_reply && !is_quick {
            // Otherwise the link would send the same batch again, and never catch up.
            self.link_window().store(bytes.min(window) / 8, Relaxed);
        }
    }

    /// A page of the keys in a database. The first cursor is 0.
    ///
    /// # Errors
    /// If a shard has no leader.
    pub async fn stored_keys(&self, db: u16, cursor: u64) -> Result<KeyPage, ExecError> {
        let ask = || async {
            // The upper half of a position is its slot.
            let position = self.colocation().position_of(cursor);
            let slot = (position >> 32).min(SLOTS as u64 - 1) as u16;
            self.of_slot(slot).query_link(&Query::Keys(db, cursor)).await
        };
        KeyPage::decode(&self.through_moves(ask).await?).map_err(ExecError::invalid)
    }

    /// Runs a read whose first argument is its only key. Returns the reply in RESP2.
    ///
    /// # Errors
    /// If the shard has no leader.
    pub async fn read_key(&self, db: u16, call: &[Vec<u8>]) -> Result<Bytes, ExecError> {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = encode_admitted_unit(head, &Admission::MEMBER, std::iter::once((db, call)));
        let read = || async {
            let shard = self.of_slot(self.colocation().slot_of(&call[1]));
            shard.read_unit(ReadMode::Quorum, Unit::of_member(unit.clone())).await
        };
        Ok(self.through_moves(read).await?.replies.concat().into())
    }

    /// The summary of each key, even if it has expired; `None` if it is missing.
    ///
    /// # Errors
    /// If a shard has no leader.
    pub async fn key_summaries(
        &self,
        db: u16,
        keys: &[Vec<u8>],
        has_digests: bool,
    ) -> Result<Vec<Option<KeySummary>>, ExecError> {
        let ask = || {
            let colocation = self.colocation();
            let slots = keys.iter().map(|key| colocation.slot_of(key));
            let requests = self.by_shard(slots.zip(0..)).into_iter().map(|(shard, indexes)| async move {
                let query = |rest| Query::Summaries(db, has_digests, rest);
                let summaries = summaries_in(&shard, keys, &indexes, query).await?;
                Ok::<_, ExecError>(indexes.into_iter().zip(summaries))
            });
            try_join_all(Vec::from_iter(requests))
        };

        // The summaries return to the order of the keys.
        let by_index = BTreeMap::from_iter(self.through_moves(ask).await?.into_iter().flatten());
        Ok(by_index.into_values().collect())
    }
}

/// The summaries of the keys with these indexes, which belong to one shard. Each answer may cover only the first keys
/// of its query.
async fn summaries_in(
    shard: &Executor,
    keys: &[Vec<u8>],
    indexes: &[usize],
    query: impl Fn(Vec<Vec<u8>>) -> Query,
) -> Result<Vec<Option<KeySummary>>, ExecError> {
    let mut summaries = Vec::new();
    while summaries.len() < indexes.len() {
        let rest = indexes[summaries.len()..].iter().map(|index| keys[*index].clone()).collect();
        let answer = shard.query_link(&query(rest)).await?;
        summaries.extend(KeySummary::decode(&answer).map_err(ExecError::invalid)?);
    }
    Ok(summaries)
}

/// A part without a unit for each shard with the metadata. Each requires the buckets that its shard owns now.
fn empty_parts(routes: &Routes) -> Result<Vec<Part>, ExecError> {
    let mut parts = plan::everywhere(routes, &Bytes::new());
    let owners = routes.shards();
    plan::require_buckets(&mut parts, &owners);

    for (shard, buckets) in owners {
        // A move may have changed the routes meanwhile, and a shard reaches the level a moment after the primary one.
        let has_part = parts.iter().any(|part| part.buckets == buckets);
        if !has_part || shard.engine().level() < ROUTED_LINKS {
            return Err(ExecError::MOVED);
        }
    }
    Ok(parts)
}

/// Divides a batch among the parts, and commits it. For `progress`, see [`LinkRoute::progress`].
async fn send_batch(routes: &Routes, parts: &mut [Part], batch: Arc<Batch>, progress: u64) -> Result<Sent, ExecError> {
    // Commands on keys of several shards can only be divided with copies of those keys.
    let mut copies = Vec::new();
    let (divided, position_after) = loop {
        match divide(&batch, copies).await? {
            Division::Parts(divided, position_after) => break (divided, position_after),
            Division::Needs(queries) => copies = read_copies(parts, queries).await?,
            Division::Cut(cut) => return Ok(Sent::Cut(cut)),
        }
    };

    // In a *trial*, a shard refuses its lock if a command would fail. A load needs none, because it fails as a whole.
    let link = &batch.link;
    let mut needs_trial = !link.is_loading;
    loop {
        for (part, share) in parts.iter_mut().zip(&divided) {
            let from = link.positions[batch.shard].offset;
            let route = LinkRoute { buckets: part.buckets, from, to: position_after, progress, needs_trial };
            let step = LinkStep::Routed { shard: batch.shard, route, bytes: &share.commands };
            part.unit = encode_link_unit(link.id, link.version, &step);
        }

        let transaction = Transaction { level: ROUTED_LINKS, ..Transaction::new(routes, parts) };
        let ended = transaction.run(routes.primary().deadline()).await;

        // A refusal may name the command that has failed its trial.
        if let Ok(Ended::Refused(refusal)) = &ended
            && let Some(cut) = batch.cut_by(&divided, refusal)
        {
            return Ok(Sent::Cut(cut));
        }

        // The trial of a single transaction of the source may take longer than a lock lives. That batch cannot get any
        // smaller, so it runs without a trial.
        let has_timed_out = ended.as_ref().is_err_and(is_timeout);
        let is_one_transaction = || transactions_len(&batch.commands, 0) >= batch.commands.len();
        if needs_trial && has_timed_out && is_one_transaction() {
            needs_trial = false;
            continue;
        }

        return Ok(Sent::Reply(common_reply(ended?)?.concat().into()));
    }
}

fn is_timeout(error: &ExecError) -> bool {
    *error == ExecError::NotDone(Refusal::TooSlow) || *error == ExecError::silent_shard()
}

/// Calls [`Batch::divide`], on another thread if that may take long.
async fn divide(batch: &Arc<Batch>, copies: Vec<Bytes>) -> Result<Division, ExecError> {
    if copies.is_empty() && batch.commands.len() <= INLINE_BYTES {
        return batch.divide(&copies).map_err(ExecError::invalid);
    }

    let batch = batch.clone();
    let division = blocking(move || batch.divide(&copies)).await.map_err(ExecError::invalid)?;
    division.map_err(ExecError::invalid)
}

/// Answers the queries of [`Division::Needs`], each of which has the index of a part. An empty answer means that the
/// copies exceed their limit.
async fn read_copies(parts: &[Part], mut queries: Vec<(usize, Query)>) -> Result<Vec<Bytes>, ExecError> {
    // Each shard first gets an equal share of the limit.
    let requests = Vec::from_iter(queries.iter().map(|(owner, query)| parts[*owner].shard.query_link(query)));
    let mut answers = try_join_all(requests).await?;

    // Those that need more then get, one by one, what the others have left.
    while let Some(index) = answers.iter().position(Bytes::is_empty) {
        let (owner, query) = &mut queries[index];
        if let Query::Copies { limit, .. } = query {
            *limit = ROUTED_BYTES.saturating_sub(answers.iter().map(Bytes::len).sum());
        }

        answers[index] = parts[*owner].shard.query_link(query).await?;
        if answers[index].is_empty() {
            break;
        }
    }
    Ok(answers)
}
