//! Decides whether a script that runs as a long read may grow.
//!
//! An interpreter maps its memory itself, so the allocator's count does not show it. Only a sample of the resident
//! memory does, and a script can take hundreds of megabytes between two regular samples. So each step of a script takes
//! a new sample. The latest step of each script may not be resident yet, and counts in addition.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::memory::Headroom;

/// One of this many parts of a script's size must fit in addition, before the memory is exhausted. A table that doubles
/// within a native function cannot be refused.
const MARGIN_PARTS: u64 = 2;
/// Once all scripts together hold one of this many parts of a share, they grow in turns. Otherwise many could each take
/// a part of the free memory, and all would fail.
const TURN_PARTS: u64 = 2;

/// The memory of all scripts of this process that run as reads. Simulated members never run two at a time.
static ALL_SCRIPTS: Mutex<Held> = Mutex::new(Held { bytes: 0, latest_step_bytes: 0 });

/// The memory of one script, or a sum.
#[derive(Clone, Copy, Default)]
struct Held {
    bytes: u64,
    latest_step_bytes: u64,
}

impl Held {
    /// This sum, after one of its scripts has changed.
    fn replacing(self, old: Self, new: Self) -> Self {
        Self {
            bytes: self.bytes - old.bytes + new.bytes,
            latest_step_bytes: self.latest_step_bytes - old.latest_step_bytes + new.latest_step_bytes,
        }
    }
}

/// The memory of the scripts of one long read, which run one after another.
pub(super) struct ScriptRoom {
    headroom: Arc<Headroom>,
    held: Mutex<Held>,
}

impl ScriptRoom {
    pub(super) fn new(headroom: Arc<Headroom>) -> Self {
        Self { headroom, held: Mutex::default() }
    }

    /// Whether the running script may hold this many bytes. `resident_bytes` takes a sample.
    pub(super) fn resize(&self, bytes: u64, resident_bytes: impl FnOnce() -> u64) -> bool {
        let mut held = self.held.lock();
        let wanted = Held { bytes, latest_step_bytes: bytes.saturating_sub(held.bytes) };
        let grows = wanted.latest_step_bytes > 0;

        let bytes_of_all = ALL_SCRIPTS.lock().replacing(*held, wanted).bytes;
        if grows && bytes_of_all > self.headroom.share() as u64 / TURN_PARTS {
            quorate_keyspace::await_script_turn();
        }

        // The lock covers the sample, so that no script starts another step in between.
        let mut all = ALL_SCRIPTS.lock();
        let wanted_by_all = all.replacing(*held, wanted);
        if grows {
            self.headroom.note_resident(resident_bytes());
            if !self.fits(wanted, wanted_by_all) {
                return false;
            }
        }

        *all = wanted_by_all;
        *held = wanted;
        true
    }

    fn fits(&self, own: Held, all: Held) -> bool {
        let has_margin = all.latest_step_bytes + own.bytes / MARGIN_PARTS <= self.headroom.last_bytes();
        let has_free_memory = all.latest_step_bytes <= self.headroom.free_bytes();

        // Like long replies, scripts may take a share of the reserve. Otherwise gaps between keys could make them all
        // fail.
        let is_within_share = all.bytes <= self.headroom.share() as u64;
        has_margin && (has_free_memory || is_within_share)
    }
}
