//! Bounds the memory of loads from flash.
//!
//! The loads of quick reads share a *room*. Each reserves the size of its keys and its buffers before it reads, and
//! keeps the reservation until the replica's usage includes its keys. The next load first helps the sweep to bring that
//! usage back to the budget. The sweep cannot free what views keep, so loads stop filling caches once that exceeds the
//! budget.
//!
//! Entries and long reads never wait for the room. They get [`LoadLimits`], and drop keys between their commands.

use std::sync::Arc;

use quorate_common::allocator;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_keyspace::flash::{LoadLimits, Misses, loaded_bytes, without_io};
use quorate_keyspace::work::EntryWork;
use quorate_keyspace::{ApplyOptions, Budget, Corrupt, Keyspace, Moment, ReplyBuf, View};
use tokio::sync::OwnedSemaphorePermit;

use super::{Engine, WORKING_PARTS};

/// The size of the room follows the budget, so loads reserve it in this many parts.
pub(super) const ROOM_PARTS: u32 = 1024;
/// No [`Portion`] is smaller.
const LEAST_PORTION_BYTES: u64 = 1 << 20;
/// Keys that are loaded repeatedly may take one of this many parts of the free memory. An entry gets more, because its
/// shard waits.
const FREE_PARTS_OF_ENTRY: u64 = 3;
const FREE_PARTS_OF_READ: u64 = 8;
/// The divisor for the loads of one read command that are not known before it runs. A tenant runs up to four long reads
/// at a time.
const FREE_PARTS_OF_COMMAND: u64 = 4;
/// While views keep old data, loads fill caches only if this multiple of the work limit is free.
const FREE_WORK_LIMITS: u64 = 4;
/// After loads of this size, a thread gives up the pages of their buffers.
const LARGE_LOAD_BYTES: u64 = 256 << 10;

/// A part of the budget, by its divisor.
#[derive(Clone, Copy)]
enum Portion {
    /// The room, and what an entry loads in advance.
    Room = 2,
    /// See [`LoadLimits::private_bytes`]. Loads may also exceed the budget by this much, for the sake of views.
    Round = 4,
    /// What one read adds to the caches.
    Read = 16,
}

/// Lets other threads use the memory of the buffers, after this thread has loaded this many bytes.
///
/// The threads that read the disk free those buffers, but the allocator leaves their pages with this thread until it
/// allocates again. Loads run on any thread of a large pool, so each would keep the buffers of its last load.
pub(super) fn free_buffers_after(loaded_bytes: u64) {
    if loaded_bytes >= LARGE_LOAD_BYTES {
        allocator::collect(false);
    }
}

impl Engine {
    fn work_limit(&self) -> u64 {
        self.metrics.local.work_limit() as u64
    }

    fn free_bytes(&self) -> u64 {
        self.metrics.local.headroom().free_bytes()
    }

    fn bytes_of(&self, portion: Portion) -> u64 {
        (self.flash_stats().budget / portion as u64).clamp(LEAST_PORTION_BYTES, self.work_limit())
    }

    /// The parts of the room that a load reserves. One that exceeds the room runs alone.
    fn parts_for(&self, bytes: u64) -> u32 {
        let all = u64::from(ROOM_PARTS);
        (bytes * all).div_ceil(self.bytes_of(Portion::Room)).min(all) as u32
    }

    /// Whether loads may fill the caches that views share. The sweep cannot free those while a view or a long entry
    /// lasts.
    pub(super) fn may_fill_caches(&self) -> bool {
        let unrecorded_bytes = self.tier.as_ref().map_or(0, |tier| tier.state.lock().unrecorded_bytes);
        self.has_room_for_views() && unrecorded_bytes < self.bytes_of(Portion::Room)
    }

    /// Whether views may keep further keys that the sweep unloads.
    fn has_room_for_views(&self) -> bool {
        if self.pins.bytes() == 0 {
            return true;
        }

        let is_within_budget = self.flash_stats().memory() + self.bytes_kept_by_views() < self.budget_with_views();
        is_within_budget && self.free_bytes() > FREE_WORK_LIMITS * self.work_limit()
    }

    /// The memory that the keys and the views of the replica may take together, before loads stop filling caches. The
    /// index may exceed the budget, and must not stop them by itself.
    fn budget_with_views(&self) -> u64 {
        let stats = self.flash_stats();
        // Without a budget, flash is off, and all keys are about to load.
        let budget = if stats.budget == 0 { stats.memory() + stats.on_flash } else { stats.budget };
        budget.max(stats.index + stats.fixed + budget / WORKING_PARTS) + self.bytes_of(Portion::Round)
    }

    /// The most old data that a view can keep, if it was taken while the replica had this much in memory. With flash,
    /// the view also keeps what later loads put into the caches that it shares.
    #[inline]
    pub(in crate::shard::engine) fn most_bytes_of_view(&self, memory_bytes: u64) -> u64 {
        if self.uses_flash() { memory_bytes.max(self.budget_with_views()) } else { memory_bytes }
    }

    /// Sets the charge of a read. Returns false and clears it if the read is large, and the tenant's loads exceed the
    /// free memory.
    fn try_charge(&self, charge: &Charge, bytes: u64) -> bool {
        charge.set(bytes as usize);
        let fits = bytes <= self.work_limit() || self.metrics.local.work_bytes(Purpose::Flash) <= self.free_bytes();
        if !fits {
            charge.set(0);
        }
        fits
    }

    /// Runs a read that may fill caches, and records the usage afterwards.
    pub(super) fn recording_loads<T>(&self, read: impl FnOnce() -> T) -> T {
        let before = loaded_bytes();
        let done = read();
        let bytes = loaded_bytes() - before;
        free_buffers_after(bytes);

        if let Some(tier) = &self.tier {
            tier.state.lock().unrecorded_bytes += bytes;
        }
        self.note_loads();
        done
    }

    /// Loads the first of these misses, for a look that cannot fail. Returns whether another attempt can get further
    /// without IO.
    pub(super) async fn load(self: &Arc<Self>, mut misses: Misses) -> bool {
        if misses.has_scan() {
            return false;
        }

        let bytes = misses.truncate(self.bytes_of(Portion::Read));
        let room = self.reserve_room(self.parts_for(bytes)).await;
        let charge = self.metrics.local.work_charge(Purpose::Flash);
        charge.set(bytes as usize);
        self.load_reserved(misses, room, charge).await
    }

    /// Loads what a quick read has missed. Returns false if it has to become a long read. After a wait, `look_again`
    /// returns what the read misses then.
    pub(in crate::shard) async fn load_for_read(
        self: &Arc<Self>,
        mut misses: Misses,
        mut look_again: impl FnMut() -> Option<Misses>,
    ) -> bool {
        let mut room = None;
        loop {
            if misses.has_scan() || !self.may_fill_caches() {
                return false;
            }

            let bytes = misses.truncate(self.bytes_of(Portion::Read));
            let parts = self.parts_for(bytes);
            let is_enough = |room: &OwnedSemaphorePermit| room.num_permits() >= parts as usize;
            room = room.filter(is_enough).or_else(|| self.try_reserve_room(parts));
            if room.is_some() {
                let charge = self.metrics.local.work_charge(Purpose::Flash);
                return self.try_charge(&charge, bytes) && self.load_reserved(misses, room, charge).await;
            }

            // Misses hold handles, so a waiting read would keep all that other reads load into them.
            drop(misses);
            room = self.reserve_room(parts).await;
            let Some(still_missed) = look_again() else { return true };
            misses = still_missed;
        }
    }

    fn try_reserve_room(&self, parts: u32) -> Option<OwnedSemaphorePermit> {
        self.tier.as_ref()?.load_room.clone().try_acquire_many_owned(parts).ok()
    }

    async fn reserve_room(&self, parts: u32) -> Option<OwnedSemaphorePermit> {
        self.tier.as_ref()?.load_room.clone().acquire_many_owned(parts).await.ok()
    }

    async fn load_reserved(
        self: &Arc<Self>,
        misses: Misses,
        room: Option<OwnedSemaphorePermit>,
        charge: Charge,
    ) -> bool {
        let load = move || {
            misses.load(u64::MAX);
            // The reservation lasts until the usage is recorded, also if the client stops waiting.
            (room, charge)
        };
        self.read_off_thread(load).await.is_some()
    }

    fn load_limits(&self, free_parts: u64) -> LoadLimits {
        let is_full = self.tier.as_ref().is_some_and(|tier| tier.state.lock().is_full());
        LoadLimits {
            shared_bytes: if self.may_fill_caches() && !is_full { self.bytes_of(Portion::Read) } else { 0 },
            private_bytes: self.bytes_of(Portion::Round),
            repeated_bytes: self.free_bytes() / free_parts,
            unforeseen_bytes: self.work_limit().max(self.free_bytes() / FREE_PARTS_OF_COMMAND),
        }
    }

    /// Runs the commands of a long read. It may wait for the disk.
    pub(in crate::shard) fn read_long_unit(
        &self,
        view: &View,
        moment: &Moment,
        unit: &[u8],
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> Result<u32, Corrupt> {
        if !self.uses_flash() {
            return view.read_unit_into(moment, unit, budget, out);
        }

        let limits = self.load_limits(FREE_PARTS_OF_READ);
        let charge = self.metrics.local.work_charge(Purpose::Flash);
        let reserve = |bytes| self.try_charge(&charge, bytes);
        self.recording_loads(|| view.read_unit_within(limits, &reserve, moment, unit, budget, out))
    }

    /// How much of its keys an entry loads before it takes the lock.
    pub(super) fn bytes_to_load_ahead(&self) -> u64 {
        if self.may_fill_caches() { self.bytes_of(Portion::Room) } else { 0 }
    }

    /// Estimates the work of the next entry, and limits what it keeps of its loads. Damaged bytes are reported when
    /// they are applied.
    #[inline]
    pub(in crate::shard) fn plan_entry(
        &self,
        keyspace: &mut Keyspace,
        entry: &[u8],
        options: ApplyOptions<'_>,
    ) -> EntryWork {
        let Some(tier) = self.used_tier() else { return keyspace.work_of_entry(entry, options).unwrap_or_default() };

        // An exact estimate would load the values of all commands at once.
        let (mut work, misses) = without_io(|| keyspace.work_of_entry(entry, options).unwrap_or_default());
        if !misses.is_empty() {
            work.steps = u64::MAX;
        }

        if tier.tenant.is_on(keyspace.settings()) {
            let flash = tier.flash_at(keyspace.level());
            keyspace.limit_loads(flash, self.load_limits(FREE_PARTS_OF_ENTRY));
        }
        work
    }
}
