//! The views that a replica keeps for the clients of any member.
//!
//! A member releases its views, but it may die. A view also keeps old data and old versions of indexes. So each has a
//! task, which gives it up if it is no longer used, or if the member needs its memory.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use parking_lot::Mutex;
use quorate_common::config::ReadMode;
use quorate_keyspace::View;
use quorate_raft::Trust;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::shard::engine::{Engine, until_too_costly};
use crate::shard::indexer::{Loan, Version};

/// The state of a replica at one moment.
pub(super) struct KeptView {
    pub(super) view: OwnedView,
    /// The indexes that equal the view, by name.
    pub(super) loans: BTreeMap<Vec<u8>, Loan>,
    pub(super) scope: Scope,
    /// How the replica is confirmed for a check.
    pub(super) mode: ReadMode,
    /// The replica's integrity before the view was taken.
    pub(super) trust: Trust,
    /// The term in which this member led then.
    pub(super) term: Option<u64>,
    /// For FT.INFO: how far the indexer was behind.
    pub(super) lag_ms: u64,
}

/// Which changes make a view outdated.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// A change of any key.
    Keys,
    /// A change that concerns an index. The view has this [version](Engine::documents_version).
    Documents(u64),
    /// None, because the view is only for queries, and has none of their indexes.
    Nothing,
}

/// A view whose old data is freed in the background.
pub(super) struct OwnedView {
    view: Option<View>,
    engine: Arc<Engine>,
}

impl OwnedView {
    pub(super) fn new(view: View, engine: Arc<Engine>) -> Self {
        Self { view: Some(view), engine }
    }

    pub(super) fn get(&self) -> &View {
        self.view.as_ref().expect("it is taken only when it is dropped")
    }
}

impl Drop for OwnedView {
    fn drop(&mut self) {
        if let Some(view) = self.view.take() {
            self.engine.free_view(view);
        }
    }
}

struct Entry {
    kept: Arc<KeptView>,
    /// Tells the view's task of each use. The task ends when this is dropped.
    uses: mpsc::Sender<()>,
}

/// See the module's documentation.
#[derive(Default)]
pub(in crate::shard::executor) struct KeptViews {
    by_id: Arc<Mutex<BTreeMap<u64, Entry>>>,
}

impl KeptViews {
    pub(super) fn count(&self) -> usize {
        self.by_id.lock().len()
    }

    /// Keeps a view until it has not been used for `idle_time`, at the most.
    pub(super) fn keep(&self, id: u64, kept: KeptView, idle_time: Duration) {
        let too_costly = until_too_costly(kept.view.get());
        let versions = Vec::from_iter(kept.loans.values().map(|loan| loan.version().clone()));
        let (uses, mut used) = mpsc::channel(1);
        self.by_id.lock().insert(id, Entry { kept: Arc::new(kept), uses });

        let by_id = Arc::downgrade(&self.by_id);
        quorate_raft::spawn(async move {
            let unused = async { while let Ok(Some(())) = timeout(idle_time, used.recv()).await {} };
            tokio::select! {
                biased;
                () = unused => {}
                () = too_costly => {}
                () = until_any_is_overdue(&versions) => {}
            }
            if let Some(by_id) = by_id.upgrade() {
                Self { by_id }.release(id);
            }
        });
    }

    /// `None` if the view is no longer kept.
    pub(super) fn get(&self, id: u64) -> Option<Arc<KeptView>> {
        let by_id = self.by_id.lock();
        let entry = by_id.get(&id)?;
        let _ = entry.uses.try_send(());
        Some(entry.kept.clone())
    }

    /// Stops keeping a view. Its running reads continue.
    pub(super) fn release(&self, id: u64) {
        let entry = self.by_id.lock().remove(&id);
        drop(entry);
    }
}

async fn until_any_is_overdue(versions: &[Arc<Version>]) {
    if versions.is_empty() {
        return pending().await;
    }
    select_all(versions.iter().map(|version| Box::pin(version.until_overdue()))).await;
}
