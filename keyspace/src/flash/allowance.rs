//! Decides when an entry or a long read drops what it has loaded.
//!
//! A cache stays as long as any view has its handle. So only the first loads fill the *shared* handles. Before later
//! commands, the cold keys get *private* handles. The work drops those whenever their caches reach its *allowance*,
//! which ends a *round*.

use std::collections::BTreeSet;

use super::misses::{loaded_bytes, loaded_page_bytes};
use super::store::Flash;

/// How much an entry or a long read keeps of what it loads, beside the keys of its running command. No entry's result
/// depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadLimits {
    /// Its first loads, which stay cached for other requests.
    pub shared_bytes: u64,
    /// Its later loads, which it drops between two commands.
    pub private_bytes: u64,
    /// If it loads the same keys again, `private_bytes` grows up to this size.
    pub repeated_bytes: u64,
    /// What one command of a long read may load of pages, and of keys that it does not name. Beyond that, it fails with
    /// `-OOM`.
    pub unforeseen_bytes: u64,
}

/// The position of a key. Keys with the same hash share it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyPosition {
    pub(crate) slot: u16,
    pub(crate) tag: u32,
    pub(crate) db: u16,
}

/// The part of a key that is not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Nothing,
    /// The key and its small value, with their size.
    Key(u64),
    /// A split value, with its size.
    Value(u64),
    /// Possibly some pages of a list or a stream.
    Pages,
}

impl Missing {
    /// The size, as far as it is known before the command runs.
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Self::Key(bytes) | Self::Value(bytes) => bytes,
            Self::Nothing | Self::Pages => 0,
        }
    }
}

/// A key that the next command names.
#[derive(Clone, Copy)]
pub(crate) struct NamedKey {
    pub(crate) position: KeyPosition,
    pub(crate) missing: Missing,
}

/// What to do before a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preparation {
    /// Its keys are in memory, or may load into shared handles.
    Nothing,
    /// Its keys get private handles.
    JoinRound,
    /// Its keys get private handles, after the keys of earlier commands were dropped.
    BeginRound,
}

/// The allowance of an entry, and the store for the keys that it has changed.
pub(crate) struct EntryRounds {
    pub(crate) flash: Flash,
    pub(crate) allowance: Allowance,
}

/// The loads of one entry or long read. Invariant: that work stays on one thread, whose counts this reads.
pub(crate) struct Allowance {
    limits: LoadLimits,
    /// The thread's counts when the work began, and when the round began.
    bytes_at_start: u64,
    page_bytes_at_start: u64,
    bytes_at_round: u64,
    /// The keys of this round, and those of them whose pages have private handles.
    held: BTreeSet<KeyPosition>,
    with_private_pages: BTreeSet<KeyPosition>,
    /// The keys of earlier rounds.
    dropped: BTreeSet<KeyPosition>,
}

impl Allowance {
    pub(crate) fn new(limits: LoadLimits) -> Self {
        Self {
            limits,
            bytes_at_start: loaded_bytes(),
            page_bytes_at_start: loaded_page_bytes(),
            bytes_at_round: loaded_bytes(),
            held: BTreeSet::new(),
            with_private_pages: BTreeSet::new(),
            dropped: BTreeSet::new(),
        }
    }

    /// Whether this many further bytes may load into shared handles.
    pub(crate) fn may_share(&self, bytes: u64) -> bool {
        loaded_bytes() - self.bytes_at_start + bytes < self.limits.shared_bytes
    }

    /// Whether a key needs private handles, once the work has used up its shared bytes.
    fn needs_handles(&self, missing: Missing) -> bool {
        match missing {
            Missing::Nothing => false,
            Missing::Key(_) | Missing::Value(_) => true,
            // Replacing the handle of each page takes long, and most commands load only a few.
            Missing::Pages => loaded_page_bytes() - self.page_bytes_at_start >= self.limits.private_bytes,
        }
    }

    /// Decides about a command with these keys.
    pub(crate) fn prepare(&mut self, keys: &[NamedKey]) -> Preparation {
        let bytes = keys.iter().map(|key| key.missing.bytes()).sum();
        if self.may_share(bytes) || !keys.iter().any(|key| self.needs_handles(key.missing)) {
            // The command may move a loaded value to another key, as RENAME does.
            let uses_held_key = keys.len() > 1 && keys.iter().any(|key| self.held.contains(&key.position));
            return if uses_held_key { Preparation::JoinRound } else { Preparation::Nothing };
        }

        // Otherwise a loop over a few large values would load one for each command.
        for key in keys.iter().filter(|key| self.dropped.remove(&key.position)) {
            let room = self.limits.repeated_bytes.saturating_sub(self.limits.private_bytes);
            self.limits.private_bytes += key.missing.bytes().min(room);
        }

        let fits = self.held_bytes() + bytes <= self.limits.private_bytes;
        if fits || self.held.is_empty() { Preparation::JoinRound } else { Preparation::BeginRound }
    }

    /// The bytes that this round has loaded.
    pub(crate) fn held_bytes(&self) -> u64 {
        loaded_bytes() - self.bytes_at_round
    }

    /// Adds a key to the round. Returns whether the caller must give it private handles.
    pub(crate) fn hold(&mut self, position: KeyPosition, missing: Missing) -> bool {
        self.held.insert(position);
        self.needs_handles(missing) && (missing != Missing::Pages || self.with_private_pages.insert(position))
    }

    /// Returns the keys of the round, which the caller drops.
    pub(crate) fn end_round(&mut self) -> BTreeSet<KeyPosition> {
        /// A longer loop would hardly fit into any allowance.
        const REMEMBERED_KEYS: usize = 1 << 16;

        self.dropped.extend(self.held.iter().take(REMEMBERED_KEYS - self.dropped.len()));
        self.with_private_pages.clear();
        self.bytes_at_round = loaded_bytes();
        std::mem::take(&mut self.held)
    }
}
