//! Routes the steps of a site: a page to the shard with its buckets, and a change of the list of sites to all shards.
//!
//! A *page* has changes that another site sends. A *probe* is a page without changes, which asks where the sender
//! should resume. `docs/internals/sites.md` follows a write from one site to another.

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::sites::{Destination, Progress, Reply, Step, needs_sync};
use quorate_keyspace::{Buckets, CmdError, steps};
use quorate_raft::spawn;
use tokio::time::timeout;

use super::router::Router;
use crate::shard::executor::{ExecError, Executor, Refusal, Unit};

/// Held while this member changes the list of sites. The senders of all shards bring the same news at once, and only
/// the first needs the log.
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
        let primary = self.primary();
        let list_change = primary.attachments.get_or_default::<ListChange>();
        let latest_revision = primary.catch_up().await?;
        let _turn =
            timeout(primary.write_timeout(), list_change.0.lock()).await.map_err(|_| ExecError::silent_shard())?;

        // A step that would change nothing needs no entry. The primary shard coordinates these steps, so it has all
        // that are committed.
        let known_reply = primary
            .engine()
            .known(|view| view.reply_without_change(step).filter(|_| view.revision() >= latest_revision));
        if let Some(reply) = known_reply {
            return Ok(reply.encode());
        }

        // The commit gets a task of its own. The step restarts the sender that proposes it, which drops this future,
        // and the other shards must not stay locked then.
        let router = self.clone();
        let unit = step.encode();
        let result = spawn(async move { router.change_metadata(unit).await }).await;

        // The next caller must see the change.
        primary.until_applied(primary.acknowledged()).await;

        match result.map_err(|_| ExecError::unknown("this member is shutting down"))? {
            Ok(reply) => Ok(reply.concat().into()),
            // A shard has rejected the step when it was asked for its lock. That is a reply like any other.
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
                Destination::Slot(slot) => {
                    let shard = self.of_slot(slot);
                    merge(&shard, page, shard.engine().has_memory()).await
                }
                Destination::Owners(buckets) => self.probe(buckets, page).await,
            }
        })
        .await
    }

    /// Passes a probe to the shards with these buckets, and joins their cursors.
    async fn probe(&self, buckets: Buckets, page: &[u8]) -> Result<Bytes, ExecError> {
        let shards = self.owners(buckets);
        let has_memory = !self.primary().engine().memory().is_overfull();
        let replies = try_join_all(Vec::from_iter(shards.iter().map(|shard| merge(shard, page, has_memory)))).await?;

        // If a shard rejects the probe, its reply stands for all.
        let mut progress = Progress::default();
        for reply in replies {
            let Some(Reply::Resume(more)) = Reply::decode(&reply) else { return Ok(reply) };
            progress.add(&more);
        }

        let has_all_buckets = progress.buckets() & buckets == buckets;
        if has_all_buckets {
            return Ok(Reply::Resume(progress.into()).encode());
        }

        // Buckets have moved. The routes change when this member learns of their release, so it waits for that.
        for shard in shards {
            shard.until_applied(shard.acknowledged()).await;
        }
        Err(ExecError::MOVED)
    }
}

/// Commits a page in one shard, and returns the [`Reply`] in RESP.
async fn merge(shard: &Executor, page: &[u8], has_memory: bool) -> Result<Bytes, ExecError> {
    let step = Step::Merge { page, has_memory };
    let reply = shard.commit(Unit::of_member(step.encode())).await?;

    // The sender never repeats such a page, so it must be on disk before the reply, whatever `appendfsync` says.
    if needs_sync(page) {
        shard.step(&steps::Step::SYNC).await?;
    }
    Ok(reply.concat().into())
}
