//! Brings scripts and functions to all shards, once.
//!
//! Many applications load their scripts on each new connection, and a load locks all shards. So a load of code that the
//! tenant has already is only a read. A load of code that another client of this member is loading waits for that
//! client, and then reads. The remaining loads share their transactions (`batches.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_keyspace::{Admission, CodeLoad, View, encode_script_unit};
use quorate_raft::Signal;

use crate::shard::executor::{ExecError, Executor, Unit};
use crate::tenant::router::Routes;

/// The code that the clients of this member are loading into one tenant. It is attached to the primary shard meanwhile.
#[derive(Default)]
struct Loads {
    /// The signal of each load's end, by the checksum of its source. A collision only causes a wait.
    running: Mutex<BTreeMap<u32, Arc<Signal>>>,
}

/// The first of the concurrent loads of one source. The others wait until it is dropped.
pub(super) struct FirstLoad {
    loads: Arc<Loads>,
    checksum: u32,
}

impl Drop for FirstLoad {
    fn drop(&mut self) {
        let ended = self.loads.running.lock().remove(&self.checksum);
        ended.inspect(|ended| ended.notify());
    }
}

impl Routes {
    /// Registers a load of this source. If one is running already, waits for its end instead, and returns `None`.
    pub(super) async fn begin_load(&self, source: &[u8]) -> Option<FirstLoad> {
        let loads = self.primary().attachments.get_or_default::<Loads>();
        let checksum = crc32fast::hash(source);

        let ended = {
            let mut running = loads.running.lock();
            let Some(ended) = running.get(&checksum) else {
                running.insert(checksum, Arc::default());
                return Some(FirstLoad { loads: loads.clone(), checksum });
            };
            ended.clone()
        };

        // A later load of the same source has another signal.
        let is_running = || loads.running.lock().get(&checksum).is_some_and(|signal| Arc::ptr_eq(signal, &ended));
        ended.until(|| !is_running()).await;
        None
    }

    /// The reply to a load, if all shards have its code already.
    ///
    /// The primary shard decides every change of scripts and functions, so a read of it is linearizable. Any other
    /// shard stays locked until it has followed the decision.
    pub(super) async fn reply_to_repeated_load(
        &self,
        load: &CodeLoad<'_>,
        admission: &Admission<'_>,
    ) -> Result<Option<Bytes>, ExecError> {
        let primary = latest_metadata(self.primary()).await?;
        let Some(reply) = primary.and_then(|view| load.reply_if_stored(&view, admission)) else { return Ok(None) };

        // An earlier load may have failed in one shard, for example while the quota changed. Then this load must mend
        // that.
        for shard in &self.with_metadata()[1..] {
            let is_known = load.is_stored_in(&shard.engine().known(View::clone));
            let is_stored = is_known || latest_metadata(shard).await?.is_some_and(|view| load.is_stored_in(&view));
            if !is_stored {
                return Ok(None);
            }
        }
        Ok(Some(reply))
    }

    /// Caches the script of an EVAL in all shards, so that EVALSHA finds it for any key. This takes no locks. If it
    /// fails in a shard, EVALSHA returns NOSCRIPT there. `is_cached` returns whether the primary shard has the script.
    pub async fn cache_script(&self, source: &[u8], is_cached: impl Fn() -> bool) {
        let _first = self.begin_load(source).await;
        if is_cached() {
            return;
        }

        let unit = Unit::of_member(encode_script_unit(source));
        let groups = self.with_metadata();
        join_all(Vec::from_iter(groups[1..].iter().map(|group| group.commit(unit.clone())))).await;

        // The primary shard comes last, because sessions conclude from it that the others have the script.
        let primary = self.primary();
        let _ = primary.commit(unit).await;
        primary.until_applied(primary.acknowledged()).await;
    }
}

/// A shard's scripts, users and settings, with all changes that were acknowledged before this call. `None` if this
/// member lags.
async fn latest_metadata(shard: &Executor) -> Result<Option<View>, ExecError> {
    let revision = shard.latest_revision().await?;
    shard.until_applied(revision).await;

    let view = shard.engine().known(View::clone);
    Ok((view.revision() >= revision).then_some(view))
}
