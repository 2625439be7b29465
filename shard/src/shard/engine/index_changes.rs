//! Hands the changes of indexed keys to the replica's indexer (`indexer/`), and wakes it when there are some.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use quorate_keyspace::{IndexChanges, Keyspace, View};
use quorate_raft::Signal;

use super::{Engine, LOCK_TIMEOUT};

/// An entry that is applied this long after its time is being *replayed*: the replica catches up with its group. A
/// slow script is applied late too, but rarely this late.
const REPLAY_AGE_MS: u64 = 5000;

/// Invariant: `changed_at_ms`, `had_definitions` and `documents_version` change only under the keyspace's exclusive
/// lock.
#[derive(Default)]
pub(super) struct IndexWatch {
    /// The group time of the oldest change that the indexer has not taken, or 0.
    changed_at_ms: AtomicU64,
    /// Whether the last changes that it took had a definition. It must then learn of the removal of the last one.
    had_definitions: AtomicBool,
    /// See [`Engine::documents_version`].
    documents_version: AtomicU64,
    /// See [`TakenChanges::are_replayed`].
    is_replaying: AtomicBool,
    wakeup: Signal,
}

/// Changes that the indexer has taken, and must apply.
pub(in crate::shard) struct TakenChanges {
    pub(in crate::shard) changes: IndexChanges,
    /// The group time of the oldest one, or 0.
    pub(in crate::shard) changed_at_ms: u64,
    /// Whether they come from old entries. A replica applies those as fast as it can, and no delay of writes slows it.
    pub(in crate::shard) are_replayed: bool,
}

impl Engine {
    /// Call this under the lock of a change. Returns whether to notify [`Engine::indexer_wakeup`].
    #[inline]
    pub(super) fn note_index_changes(&self, keyspace: &Keyspace) -> bool {
        debug_assert!(
            self.keyspace.is_locked_exclusive(),
            "invariant: index changes are noted under the keyspace's exclusive lock"
        );

        let watch = &self.index_watch;
        let is_watched = keyspace.has_definitions() || watch.had_definitions.load(SeqCst);
        let is_first_change = is_watched && self.index_changed_at_ms() == 0 && keyspace.has_index_changes();
        if is_first_change {
            let now_ms = self.now_ms();
            watch.changed_at_ms.store(now_ms.max(1), SeqCst);
            if now_ms.saturating_sub(keyspace.now_ms()) > REPLAY_AGE_MS {
                self.note_replay();
            }
        }
        is_first_change
    }

    /// Marks the changes that the indexer takes next as replayed.
    pub(in crate::shard) fn note_replay(&self) {
        self.index_watch.is_replaying.store(true, SeqCst);
    }

    /// Signals that the indexer may have work.
    pub(in crate::shard) fn indexer_wakeup(&self) -> &Signal {
        &self.index_watch.wakeup
    }

    /// The group time of the oldest change that the indexer has yet to take, or 0.
    pub(in crate::shard) fn index_changed_at_ms(&self) -> u64 {
        self.index_watch.changed_at_ms.load(SeqCst)
    }

    /// How often the indexer has taken any changes.
    pub(in crate::shard) fn documents_version(&self) -> u64 {
        self.index_watch.documents_version.load(SeqCst)
    }

    /// Whether certainly no indexed key and no definition has changed since the indexer took this version.
    pub(in crate::shard) fn has_documents_of(&self, version: u64) -> bool {
        self.unless_busy(|keyspace| !keyspace.has_index_changes() && self.documents_version() == version) == Some(true)
    }

    /// The latest state, if the indexer has taken all its changes. `None` also while an entry is applied.
    pub(in crate::shard) fn view_without_index_changes(&self) -> Option<View> {
        let keyspace = self.keyspace.try_read()?;
        (!keyspace.has_index_changes()).then(|| keyspace.for_readers())
    }

    /// See [`Keyspace::take_index_changes`]. Returns `None` if the process is ending.
    ///
    /// The indexer's own threads do not take the lock. They have a low priority, and could stand still while they hold
    /// it.
    pub(in crate::shard) async fn take_index_changes(
        self: &Arc<Self>,
        prefixes: Option<Vec<Vec<u8>>>,
    ) -> Option<TakenChanges> {
        if let Some(mut keyspace) = self.keyspace.try_write_for(LOCK_TIMEOUT) {
            return Some(self.take_from(&mut keyspace, prefixes));
        }
        self.off_thread(|engine| engine.take_from(&mut engine.keyspace.write(), prefixes)).await
    }

    fn take_from(&self, keyspace: &mut Keyspace, prefixes: Option<Vec<Vec<u8>>>) -> TakenChanges {
        // The changes of keys with new prefixes were not listed so far.
        let has_changes = keyspace.has_index_changes() || prefixes.is_some();
        self.index_watch.documents_version.fetch_add(has_changes.into(), SeqCst);
        self.index_watch.had_definitions.store(keyspace.has_definitions(), SeqCst);
        let changed_at_ms = self.index_watch.changed_at_ms.swap(0, SeqCst);
        let are_replayed = self.index_watch.is_replaying.swap(false, SeqCst);
        TakenChanges { changes: keyspace.take_index_changes(prefixes), changed_at_ms, are_replayed }
    }
}
