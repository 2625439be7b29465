//! A link on any number of shards: commits its commands, and reads the keys for its comparisons.
//!
//! Commands are one transaction on all shards, of which each logs only its part
//! (`keyspace/src/keyspace/link/batch.rs`). They become several transactions if one of them fails, if they need too
//! many values from several shards, or if they would outlast a lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::keyspace::link::{
    Batch, Cut, Division, KeyPage, KeySummary, LinkState, Query, ROUTED_BYTES, prefix_len, transactions_len,
};
use quorate_keyspace::level::ROUTED_LINKS;
use quorate_keyspace::{Link, LinkRoute, LinkStep};
use quorate_raft::blocking;
use tokio::time::Instant;

use super::commit::{Ended, Transaction};
use super::plan::{self, Part};
use super::{commit_everywhere, reply_of};
use crate::shard::executor::{ExecError, Refusal, Unit};
use crate::tenant::router::{Router, Routes};

/// A smaller batch without copies is divided on the task's thread.
const INLINE_BYTES: usize = 16 << 10;

/// Whole commands of a link, or the end of one. See [`LinkStep::Commands`].
pub struct LinkCommands {
    /// The id of the link.
    pub id: u64,
    /// Its version. During a load, all commands together raise it by one.
    pub version: u64,
    /// The index of their position.
    pub shard: usize,
    /// In RESP.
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

/// The result of one transaction.
enum Sent {
    Reply(Bytes),
    /// Nothing was applied.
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
        let LinkCommands { id, version, shard, ref bytes } = *commands;
        let unrouted = || encode_link_unit(id, version, &LinkStep::Commands { shard, is_partial: false, bytes });
        let ended = |reply: Vec<u8>| Ok(Some(LinkOutcome::Reply(reply.into())));
        let Some(routes) = self.routes() else {
            return ended(self.primary().commit(Unit::of_member(unrouted())).await?.concat());
        };
        let state = match self.level() {
            ROUTED_LINKS.. => LinkState::decode(&self.primary().query_link(&Query::State).await?),
            _ => Ok(LinkState::default()),
        };
        let LinkState { link, progress, has_partial } = state.map_err(ExecError::invalid)?;
        if link.id == id && link.version > version && link.error.is_empty() {
            // Shards would refuse a command across them before they look at the version.
            return ended(format!(":-{}\r\n", link.version).into());
        }
        let is_next = (link.id, link.version) == (id, version) && shard < link.positions.len();
        if !is_next || has_partial || progress > bytes.len() {
            // The shards join the pieces of a command, and report why a unit has no effect.
            return ended(commit_everywhere(&routes, &unrouted()).await?.concat());
        }
        let (mut parts, owned) = (plan::everywhere(&routes, &Bytes::new()), routes.shards());
        for part in &mut parts {
            part.buckets = owned.iter().find(|(one, _)| one.group().id() == part.id()).map_or(0, |(_, all)| *all);
        }
        let owners = Vec::from_iter(parts.iter().map(|part| part.buckets));
        // A move may have changed the routes meanwhile, and a shard reaches the level a moment after the primary one.
        if owned.iter().any(|(one, all)| !owners.contains(all) || one.engine().level() < ROUTED_LINKS) {
            return Err(ExecError::MOVED);
        }
        let (rest, window) = (&bytes[progress..], self.link_window().load(Relaxed));
        let size = if link.is_loading { rest.len() } else { transactions_len(rest, window) };
        let mut end = progress + prefix_len(&rest[..size], ROUTED_BYTES);
        loop {
            let (commands, colocation) = (bytes.slice(progress..end), routes.colocation().clone());
            let batch = Arc::new(Batch { commands, link: link.clone(), shard, owners: owners.clone(), colocation });
            let is_last = end == bytes.len();
            // The client of an import counts versions. Otherwise each names one position, on which `LinkStep::Set`
            // relies.
            let next_progress = if link.is_loading && !is_last { end as u64 } else { 0 };
            let (began, size) = (Instant::now(), end - progress);
            let sent = send_batch(&routes, &mut parts, batch, next_progress).await;
            match (&sent, began.elapsed() < self.primary().write_timeout() / 2) {
                _ if link.is_loading => {}
                (Ok(Sent::Reply(_)), true) => self.link_window().store(window.max(2 * size), Relaxed),
                (Ok(Sent::Reply(_)), false) | (_, true) => {}
                // Otherwise the link would send the same batch again, and never catch up.
                (_, false) => self.link_window().store(size.min(window) / 8, Relaxed),
            }
            match sent? {
                Sent::Cut(Cut::After(size)) => end = progress + size,
                Sent::Cut(Cut::Fails(why)) => return Ok(Some(LinkOutcome::Failed(link, why))),
                // This version is unfinished. With the sign, an earlier call has got ahead.
                Sent::Reply(reply) if ["", "-"].iter().any(|sign| reply == format!(":{sign}{version}\r\n")) => {
                    return Ok(None);
                }
                Sent::Reply(reply) if !is_last && reply == format!(":{}\r\n", version + 1) => {
                    return Ok(Some(LinkOutcome::Advanced(end)));
                }
                Sent::Reply(reply) => return Ok(Some(LinkOutcome::Reply(reply))),
            }
        }
    }

    /// A page of the keys in a database. The first cursor is 0.
    ///
    /// # Errors
    /// If a shard has no leader.
    pub async fn stored_keys(&self, db: u16, cursor: u64) -> Result<KeyPage, ExecError> {
        let ask = || async {
            let slot = (self.colocation().position_of(cursor) >> 32).min(16383) as u16;
            self.of_slot(slot).query_link(&Query::Keys(db, cursor)).await
        };
        KeyPage::decode(&self.through_moves(ask).await?).map_err(ExecError::invalid)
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
            let (mut by_shard, colocation) = (BTreeMap::new(), self.colocation());
            for (nth, key) in keys.iter().enumerate() {
                let shard = self.of_slot(colocation.slot_of(key));
                by_shard.entry(shard.group().id()).or_insert((shard, Vec::new())).1.push(nth);
            }
            let of_shards = by_shard.into_values().map(|(shard, indexes)| async move {
                let mut found = Vec::new();
                while found.len() < indexes.len() {
                    let rest = indexes[found.len()..].iter().map(|nth| keys[*nth].clone()).collect();
                    let answer = shard.query_link(&Query::Summaries(db, has_digests, rest)).await?;
                    found.extend(KeySummary::decode(&answer).map_err(ExecError::invalid)?);
                }
                Ok(indexes.into_iter().zip(found))
            });
            try_join_all(Vec::from_iter(of_shards))
        };
        Ok(BTreeMap::from_iter(self.through_moves(ask).await?.into_iter().flatten()).into_values().collect())
    }
}

async fn send_batch(routes: &Routes, parts: &mut [Part], batch: Arc<Batch>, progress: u64) -> Result<Sent, ExecError> {
    let mut answers = Vec::new();
    let (divided, to) = loop {
        let (is_small, shared) = (answers.is_empty() && batch.commands.len() <= INLINE_BYTES, batch.clone());
        let divide = move || shared.divide(&answers);
        let division = if is_small { divide() } else { blocking(divide).await.map_err(ExecError::invalid)? };
        match division.map_err(ExecError::invalid)? {
            Division::Parts(divided, to) => break (divided, to),
            Division::Needs(queries) => answers = read_copies(parts, queries).await?,
            Division::Cut(cut) => return Ok(Sent::Cut(cut)),
        }
    };
    let (link, shard) = (&batch.link, batch.shard);
    // A load fails as a whole.
    let mut needs_trial = !link.is_loading;
    loop {
        for (part, own) in parts.iter_mut().zip(&divided) {
            let (buckets, from) = (part.buckets, link.positions[shard].offset);
            let route = LinkRoute { buckets, from, to, progress, needs_trial };
            part.unit =
                encode_link_unit(link.id, link.version, &LinkStep::Routed { shard, route, bytes: &own.commands });
        }
        let transaction = Transaction { level: ROUTED_LINKS, ..Transaction::new(routes, parts) };
        let ended = transaction.run(routes.primary().deadline()).await;
        if let Ok(Ended::Refused(refusal)) = &ended
            && let Some(cut) = batch.cut_by(&divided, refusal)
        {
            return Ok(Sent::Cut(cut));
        }
        let timeouts = [ExecError::NotDone(Refusal::TooSlow), ExecError::silent_shard()];
        let has_timed_out = needs_trial && ended.as_ref().is_err_and(|error| timeouts.contains(error));
        if !has_timed_out || transactions_len(&batch.commands, 0) < batch.commands.len() {
            return Ok(Sent::Reply(reply_of(ended?)?.concat().into()));
        }
        // The trial of this one transaction may take longer than a lock lives.
        needs_trial = false;
    }
}

/// Each shard first gets an equal share of the limit, and then, one by one, what the others have left.
async fn read_copies(parts: &[Part], mut queries: Vec<(usize, Query)>) -> Result<Vec<Bytes>, ExecError> {
    let asked = Vec::from_iter(queries.iter().map(|(owner, query)| parts[*owner].shard.query_link(query)));
    let mut answers = try_join_all(asked).await?;
    while let Some(nth) = answers.iter().position(Bytes::is_empty) {
        let (owner, query) = &mut queries[nth];
        if let Query::Copies { limit, .. } = query {
            *limit = ROUTED_BYTES.saturating_sub(answers.iter().map(Bytes::len).sum());
        }
        answers[nth] = parts[*owner].shard.query_link(query).await?;
        if answers[nth].is_empty() {
            break;
        }
    }
    Ok(answers)
}
