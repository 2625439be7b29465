//! The checkpoints of a replica with flash. They write only the keys that are not in its segments yet, and describe
//! where all keys are.
//!
//! The checkpoint has the view for just that long, and the live keyspace takes over the new blocks.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_keyspace::snapshot::{Description, Saving};
use quorate_keyspace::{Corrupt, Restore, level};
use quorate_raft::{Change, CheckpointFiles, View};
use quorate_storage::segments::Replaced;

use super::super::views::keyspace_of;
use super::{Engine, Tier, TierState};
use crate::shard::flash::Home;

/// A checkpoint is due once only the last one needs one of this many parts of the blocks.
const HELD_PARTS: u64 = 4;
/// From this percentage of the budget on, the keys that a checkpoint writes leave memory.
const UNLOAD_PERCENT: u64 = 85;

/// The segments of a replica, and what its last checkpoint has to do with them.
pub(super) struct Durable {
    pub(super) home: Home,
    engine: Weak<Engine>,
    last: Mutex<Form>,
    /// Whether the disk was full when cleaning last measured it.
    pub(super) is_disk_full: AtomicBool,
}

/// The form of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Chunks,
    Descriptors,
    /// Descriptors of blocks, whose ids consensus has lost track of, because the state was loaded since.
    Loaded,
}

/// A view on its way into a checkpoint.
struct Saved {
    view: Arc<dyn View>,
    durable: Arc<Durable>,
    has_descriptors: bool,
    /// The descriptors of blocks from the last [`CheckpointFiles::write`].
    descriptors: Mutex<BTreeMap<u128, Vec<u8>>>,
    saving: Mutex<Option<SweepPause>>,
}

/// Pauses the sweep until it is dropped, and the checkpoint makes room instead. The sweep would write the same keys
/// again, and the checkpoint's view would keep them in memory.
struct SweepPause {
    engine: Weak<Engine>,
}

impl SweepPause {
    fn take(engine: Weak<Engine>) -> Self {
        let pause = Self { engine };
        pause.set(true);
        pause
    }

    fn set(&self, is_saving: bool) {
        if let Some(tier) = self.engine.upgrade().as_ref().and_then(|engine| engine.tier.as_ref()) {
            tier.state.lock().is_saving = is_saving;
            tier.saved.notify_all();
            tier.wake.notify_one();
        }
    }
}

impl Drop for SweepPause {
    fn drop(&mut self) {
        self.set(false);
    }
}

impl Engine {
    /// Opens the segments of the replica in `dir`. Call it before the replica loads.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn open_blocks(self: &Arc<Self>, dir: &Path) -> io::Result<()> {
        self.tier.as_ref().map_or(Ok(()), |tier| {
            Home::open(&tier.tenant, dir, self.integrity.clone()).map(|home| self.set_home(tier, home))
        })
    }

    /// Like [`Engine::open_blocks`], for a tool, which leaves the files as they are.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn inspect_blocks(self: &Arc<Self>, dir: &Path) -> io::Result<()> {
        self.tier.as_ref().map_or(Ok(()), |tier| Home::inspect(&tier.tenant, dir).map(|home| self.set_home(tier, home)))
    }

    /// Lets another engine read the blocks of this replica's last checkpoint. It writes its own to the member's flash
    /// file.
    pub(in crate::shard) fn share_blocks_with(&self, twin: Self) -> io::Result<Arc<Self>> {
        let Some(tier) = &self.tier else { return Ok(Arc::new(twin)) };
        let twin = Arc::new(twin.with_flash(tier.tenant.with_own_budget()));

        if let Some(dir) = tier.durable().as_ref().and_then(|durable| durable.home.segments().dir().parent()) {
            twin.inspect_blocks(dir)?;
        }
        Ok(twin)
    }

    fn set_home(self: &Arc<Self>, tier: &Tier, home: Home) {
        self.close_blocks();
        *tier.durable.lock() = Some(Arc::new(Durable {
            home,
            engine: Arc::downgrade(self),
            last: Mutex::new(Form::Chunks),
            is_disk_full: AtomicBool::new(false),
        }));
    }

    fn durable(&self) -> Option<Arc<Durable>> {
        self.tier.as_ref()?.durable()
    }

    /// The size of the replica's blocks in use.
    pub(in crate::shard) fn block_bytes(&self) -> u64 {
        self.durable().map_or(0, |durable| durable.home.segments().sizes().used)
    }

    /// Call this once the checkpoint has loaded.
    pub(in crate::shard) fn end_restore(&self) {
        // A damaged checkpoint has not claimed all its segments, and they must stay until a repair has replaced it.
        if !self.integrity.is_damaged() {
            self.release_found_segments();
        }
    }

    /// Deletes the segments from before the start that no checkpoint needs.
    pub(in crate::shard) fn release_found_segments(&self) {
        self.durable().inspect(|durable| durable.home.end_restore());
    }

    /// Call this when a repair has replaced all blocks. Blocks.
    pub(in crate::shard) fn trust_segments(&self) {
        self.durable().inspect(|durable| durable.home.segments().clear_suspicion());
    }

    /// Call this when the replica has stopped.
    pub(in crate::shard) fn close_blocks(&self) {
        let durable = self.tier.as_ref().and_then(|tier| tier.durable.lock().take());
        durable.inspect(|durable| durable.home.segments().close());
    }

    /// Begins to restore a checkpoint or a snapshot. Also returns whether that uses flash.
    pub(in crate::shard) fn begin_restore(&self, header: &[u8]) -> Result<(Restore, bool), Corrupt> {
        let within = Description::header_within(header);
        let restore = Restore::with_known_level(self.known_level, within.unwrap_or(header))?;
        let flash = |tier: &Tier| tier.flash_at(restore.level());
        match (within, self.tier_for(restore.settings()).map(flash)) {
            (None, None) => Ok((restore, false)),
            (None, Some(flash)) => Ok((restore.with_flash(flash), true)),
            (Some(_), _) => {
                let missing = Corrupt::Bytes { what: "checkpoint", why: "its blocks are not open" };
                let (flash, durable) = self.tier.as_ref().map(flash).zip(self.durable()).ok_or(missing)?;
                *durable.last.lock() = Form::Loaded;
                Ok((restore.with_descriptors(flash, durable.home.flash.clone()), true))
            }
        }
    }

    /// Call this when a restored state has replaced the keyspace.
    pub(in crate::shard) fn note_install(&self) {
        if let Some(durable) = self.durable() {
            let mut last = durable.last.lock();
            *last = if *last == Form::Chunks { Form::Chunks } else { Form::Loaded };
        }
    }

    fn is_nearly_full(&self) -> bool {
        let is_full = |state: &TierState, budget| state.usage.memory() >= state.target(budget) / 100 * UNLOAD_PERCENT;
        self.used_tier()
            .map(|tier| tier.state.lock())
            .is_some_and(|state| state.budget.is_some_and(|budget| is_full(&state, budget)))
    }

    fn has_descriptors(&self, view: &quorate_keyspace::View) -> bool {
        view.level() >= level::DESCRIPTORS && self.tier_for(view.settings()).is_some()
    }

    /// See [`StateMachine::for_checkpoint`](quorate_raft::StateMachine::for_checkpoint).
    pub(in crate::shard) fn saved(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        let Some(durable) = self.durable() else { return view };
        let has_descriptors = keyspace_of(&*view).is_some_and(|view| self.has_descriptors(view));
        Arc::new(Saved { view, durable, has_descriptors, descriptors: Mutex::default(), saving: Mutex::default() })
    }

    /// Whether the last checkpoint holds many segments that nothing else needs, or has a second copy of much data.
    pub(in crate::shard) fn wastes_disk(&self) -> bool {
        // Released keys still need their segments, whatever a checkpoint does.
        let Some(durable) = self.durable().filter(|_| self.released.lock().is_none()) else { return false };
        let (sizes, is_copy) = (durable.home.segments().sizes(), *durable.last.lock() == Form::Chunks);
        let has_flash = || self.tier.as_ref().is_some_and(|tier| tier.state.lock().budget.is_some());
        sizes.held > sizes.used / HELD_PARTS + sizes.segment / 2
            || sizes.held > 0 && durable.is_disk_full.load(Relaxed)
            || is_copy && sizes.used > 4 * sizes.segment && has_flash()
    }
}

impl Saved {
    fn description(&self) -> Option<Description<'_>> {
        Some(keyspace_of(&*self.view).filter(|_| self.has_descriptors)?.description(&self.durable.home.flash))
    }

    /// Writes the blocks of the first descriptors, and returns their number. `None` if the disk rejects them.
    fn describe(&self, engine: &Engine, description: Description<'_>, ids: &[u128]) -> Option<usize> {
        let saving = if engine.is_nearly_full() { Saving::Unload } else { Saving::Keep };
        let mut described = description.describe(ids, saving)?;
        self.durable.home.segments().hold(&described.addresses);
        self.descriptors.lock().extend(described.descriptors);

        // After the replica has stopped, the engine may have another one.
        if let Some(tier) =
            engine.used_tier().filter(|_| !self.durable.home.segments().is_closed() && described.batch.has_blocks())
        {
            engine.install_batch(tier, &mut described.batch);
            tier.saved.notify_all();
        }
        Some(described.ids)
    }
}

impl CheckpointFiles for Saved {
    fn begin(&self) -> bool {
        let (segments, last) = (self.durable.home.segments(), *self.durable.last.lock());
        segments.begin_checkpoint();
        if segments.sizes().files > 0 {
            // An attempt that a full disk has ended must not keep it full.
            self.durable.home.remove_unused();
        }
        *self.saving.lock() = self.has_descriptors.then(|| SweepPause::take(self.durable.engine.clone()));

        let sizes = segments.sizes();
        last != if self.has_descriptors { Form::Descriptors } else { Form::Chunks }
            || sizes.held > sizes.used / (4 * HELD_PARTS)
            || sizes.held > 0 && segments.is_disk_full()
    }

    fn write(&self, chunks: &[u128]) -> bool {
        let Some(engine) = self.durable.engine.upgrade() else { return false };
        let write = || {
            if let Some(description) = self.description() {
                self.descriptors.lock().clear();
                let mut rest = chunks;
                while !rest.is_empty() {
                    rest = &rest[self.describe(&engine, description, rest)?..];
                }
            } else {
                self.view.read_ahead(chunks);
            }
            Some(())
        };
        engine.unless_flash_fails(write).flatten().is_some()
    }

    fn is_urgent(&self) -> bool {
        self.saving
            .lock()
            .as_ref()
            .is_some_and(|saving| saving.engine.upgrade().is_some_and(|engine| engine.is_nearly_full()))
    }

    fn sync(&self) -> io::Result<()> {
        self.saving.lock().take();
        if self.has_descriptors { self.durable.home.segments().sync() } else { Ok(()) }
    }

    fn end(&self, is_full: bool) {
        *self.durable.last.lock() = if self.has_descriptors { Form::Descriptors } else { Form::Chunks };
        let home = &self.durable.home;
        home.segments().end_checkpoint(if is_full { Replaced::All } else { Replaced::Part });
        if home.segments().sizes().files > 0 {
            home.remove_unused();
        }
    }
}

impl View for Saved {
    fn header(&self) -> Vec<u8> {
        self.description().map_or_else(|| self.view.header(), Description::header)
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        let Some(description) = self.description() else { return self.view.chunks() };
        Box::new(description.changes(None).flat_map(|change| change.chunks))
    }

    fn revision(&self) -> u64 {
        self.view.revision()
    }

    fn writes(&self) -> u64 {
        self.view.writes()
    }

    fn changes(&self, since: u64) -> Box<dyn Iterator<Item = Change> + '_> {
        let Some(description) = self.description() else { return self.view.changes(since) };
        Box::new(description.changes(Some(since)).map(|change| Change { ids: change.ids, chunks: change.chunks }))
    }

    fn is_paged(&self) -> bool {
        self.has_descriptors || self.view.is_paged()
    }

    fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        match self.descriptors.lock().get(&chunk) {
            Some(descriptor) => out.extend_from_slice(descriptor),
            None => self.view.encode(chunk, out),
        }
    }

    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128 {
        self.view.digest(chunk, buffer)
    }

    fn before_checkpoint(&self) {
        self.view.before_checkpoint();
    }

    fn files(&self) -> Option<&dyn CheckpointFiles> {
        Some(self)
    }

    fn release(&mut self, upto: u128) {
        let upto = if self.has_descriptors { Description::releasable(upto) } else { upto };
        if let Some(view) = Arc::get_mut(&mut self.view) {
            view.release(upto);
        }
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
