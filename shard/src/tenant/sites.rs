//! Routes the steps of a site: a page to the shard with its buckets, and a change of the list of sites to all shards.

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::sites::{Destination, Progress, Reply, Step, needs_sync};
use quorate_keyspace::{Buckets, CmdError, steps};
use quorate_raft::spawn;
use tokio::time::timeout;

use super::router::Router;
use crate::shard::executor::{ExecError, Executor, Refusal, Unit};

/// Held while this member changes the list. The senders of all shards bring the same news at once, and only the first
/// needs the log.
#[derive(Default)]
struct ListChange(tokio::sync::Mutex<()>);

/// Merges may exceed `maxmemory`, but not the limit of the process.
const OVERFULL: CmdError = CmdError::fixed(
    "OOM the receiving member has as much data as its memory-limit allows; nothing was changed. Delete keys at that site, or add \
     memory",
);

impl Router {
    /// Commits a step in all shards at once, and returns its [`Reply`] in RESP.
    ///
    /// # Errors
    /// Like [`Executor::commit`].
    pub async fn change_site(&self, step: &Step<'_>) -> Result<Bytes, ExecError> {
        let (primary, turn) = (self.primary(), self.primary().attachments.get_or_default::<ListChange>());
        let latest = primary.catch_up().await?;
        let _turn = timeout(primary.write_timeout(), turn.0.lock()).await.map_err(|_| ExecError::silent_shard())?;
        // The primary shard coordinates these steps, so it has all that are committed.
        if let Some(reply) =
            primary.engine().known(|view| view.reply_without_change(step).filter(|_| view.revision() >= latest))
        {
            return Ok(reply.encode());
        }
        // In a task of its own: the step restarts the sender that proposes it, and the other shards must not stay
        // locked then.
        let (router, unit) = (self.clone(), step.encode());
        let done = spawn(async move { router.change_metadata(unit).await }).await;
        primary.until_applied(primary.acknowledged()).await;
        match done.map_err(|_| ExecError::unknown("this member is shutting down"))? {
            Ok(reply) => Ok(reply.concat().into()),
            // A shard has checked the step with its lock.
            Err(error) if error.is_final() => Ok(CmdError::from(error).to_reply()),
            Err(error) => Err(error),
        }
    }

    /// Merges a valid page of another site, and returns the [`Reply`] in RESP.
    ///
    /// # Errors
    /// Like [`Executor::commit`].
    pub async fn merge_page(&self, page: &[u8]) -> Result<Bytes, ExecError> {
        let destination = Destination::of(page).ok_or_else(|| ExecError::invalid("the page is damaged"))?;
        self.through_moves(|| async {
            match destination {
                Destination::Slot(_) if self.primary().engine().memory().is_overfull() => {
                    Err(ExecError::NotDone(Refusal::of(&OVERFULL)))
                }
                Destination::Slot(slot) => merge(&self.of_slot(slot), page).await,
                Destination::Owners(buckets) => self.probe(buckets, page).await,
            }
        })
        .await
    }

    /// Joins the cursors of the shards with these buckets.
    async fn probe(&self, buckets: Buckets, page: &[u8]) -> Result<Bytes, ExecError> {
        let (shards, mut progress) = (self.owners(buckets), Progress::default());
        for reply in try_join_all(Vec::from_iter(shards.iter().map(|shard| merge(shard, page)))).await? {
            let Some(Reply::Resume(more)) = Reply::decode(&reply) else { return Ok(reply) };
            progress.add(&more);
        }
        if progress.buckets() & buckets == buckets {
            return Ok(Reply::Resume(progress.into()).encode());
        }
        // The routes change when this member learns of the release.
        for shard in shards {
            shard.until_applied(shard.acknowledged()).await;
        }
        Err(ExecError::MOVED)
    }
}

async fn merge(shard: &Executor, page: &[u8]) -> Result<Bytes, ExecError> {
    let step = Step::Merge { page, has_memory: shard.engine().has_memory() };
    let reply = shard.commit(Unit::of_member(step.encode())).await?;
    if needs_sync(page) {
        shard.step(&steps::Step::SYNC).await?;
    }
    Ok(reply.concat().into())
}
