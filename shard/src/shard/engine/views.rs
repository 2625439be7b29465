//! Views of the keyspace in the form that consensus uses for checkpoints and snapshots.

use std::any::Any;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_keyspace::flash::ReadAhead;
use quorate_keyspace::{Corrupt, snapshot as keyspace_view};
use quorate_raft::{ApplyError, Change, Restore, View};

use super::freeing::FreedInBackground;
use crate::shard::changes::{ChangeLog, Durability};

pub(super) fn failed(error: Corrupt) -> ApplyError {
    ApplyError { words: error.to_string(), of_other_version: error.is_of_other_version(), panicked: false }
}

/// A view of the keyspace as the state of a group.
pub fn state_of(view: keyspace_view::View) -> Arc<dyn View> {
    Arc::new(KeyspaceView::new(view))
}

/// The keyspace in an engine's view.
pub fn keyspace_of(view: &dyn View) -> Option<&keyspace_view::View> {
    view.as_any().downcast_ref::<KeyspaceView>().map(|view| &*view.0)
}

/// A view in the form that consensus uses.
pub(crate) struct KeyspaceView(
    pub(crate) FreedInBackground<keyspace_view::View>,
    Option<Arc<ChangeLog>>,
    /// The chunks of the last [`View::read_ahead`], and their blocks. `None` if no key is on flash.
    Option<Mutex<(Vec<u128>, ReadAhead)>>,
);

impl KeyspaceView {
    pub(crate) fn new(view: keyspace_view::View) -> Self {
        Self(FreedInBackground::of_view(view), None, Some(Mutex::default()))
    }

    pub(super) fn of_replica(view: keyspace_view::View, changes: Arc<ChangeLog>, uses_flash: bool) -> Self {
        Self(FreedInBackground::of_view(view), Some(changes), uses_flash.then(Mutex::default))
    }
}

impl View for KeyspaceView {
    fn header(&self) -> Vec<u8> {
        self.0.header()
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        Box::new(self.0.chunks())
    }

    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn writes(&self) -> u64 {
        self.0.writes()
    }

    fn keys_by_database(&self) -> Vec<u64> {
        self.0.keys_by_database().collect()
    }

    fn changes(&self, since: u64) -> Box<dyn Iterator<Item = Change> + '_> {
        Box::new(self.0.changes(since).map(|change| Change { ids: change.ids, chunks: change.chunks }))
    }

    fn is_paged(&self) -> bool {
        self.2.is_some()
    }

    fn read_ahead(&self, chunks: &[u128]) {
        if let Some(ahead) = &self.2 {
            let blocks = self.0.read_ahead(chunks);
            *ahead.lock() = (chunks.to_vec(), blocks);
        }
    }

    fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        match self.2.as_ref().map(Mutex::lock).filter(|ahead| ahead.0.contains(&chunk)) {
            Some(mut ahead) => self.0.encode_from(&mut ahead.1, chunk, out),
            None => self.0.encode(chunk, out),
        }
    }

    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128 {
        self.encode(chunk, buffer);
        keyspace_view::digest_of(buffer)
    }

    fn before_checkpoint(&self) {
        if let Some(changes) = &self.1 {
            changes.flush(Durability::Synced);
        }
    }

    fn release(&mut self, upto: u128) {
        self.0.release(upto);
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

/// A restore on the caller's thread, and whether it writes to flash.
pub(super) struct KeyspaceRestore(pub(super) FreedInBackground<keyspace_view::Restore>, pub(super) bool);

impl Restore for KeyspaceRestore {
    fn may_block(&self) -> bool {
        self.1
    }

    fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), ApplyError> {
        self.0.add(chunk, bytes).map_err(failed)
    }

    fn finish(self: Box<Self>) -> Result<Arc<dyn View>, ApplyError> {
        let view = self.0.into_inner().finish().map_err(failed)?;
        Ok(Arc::new(KeyspaceView::new(view)))
    }
}
