//! Who uses a tenant on this member, and which keys. Keys are sampled only while somebody looks at the dashboard.

use std::cmp::Reverse;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use serde::Serialize;

/// The length of each list.
pub const LISTED: usize = 10;
/// A longer key is cut.
const KEY_BYTES: usize = 120;
/// Any key with more than this fraction of the samples is among the counted ones.
const COUNTED: usize = 128;
/// The number of samples in a second, and after one look.
const SAMPLE_RATE: u64 = 500;
const SAMPLES: u64 = 10 * SAMPLE_RATE;
/// The counts start again after this time.
const WINDOW_MS: u64 = 60_000;

/// The connections of one host that are alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ClientKind {
    /// Their IP address.
    pub host: String,
    /// Their user.
    pub user: String,
    /// Their name, or that of their library.
    pub name: String,
}

/// A key with its size, or its estimated number of commands.
#[derive(Clone, Debug, Serialize)]
pub struct RankedKey {
    db: u16,
    key: String,
    /// That figure.
    pub amount: u64,
}

impl RankedKey {
    /// Keeps the start of the key as text.
    pub fn new(db: u16, key: &[u8], amount: u64) -> Self {
        let rest = if key.len() > KEY_BYTES { "…" } else { "" };
        Self { db, key: String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES)]).into_owned() + rest, amount }
    }

    /// Orders keys, and keeps the first ones.
    pub fn rank(keys: &mut Vec<Self>) {
        keys.sort_by_key(|key| Reverse(key.amount));
        keys.truncate(LISTED);
    }
}

type ListClients = Box<dyn Fn() -> Vec<(ClientKind, usize)> + Send + Sync>;

/// See the module's documentation.
#[derive(Default)]
pub struct Usage {
    /// Returns the most frequent kinds of clients, with their numbers.
    pub clients: OnceLock<ListClients>,
    /// When to search for the largest keys again, and those of the last search.
    pub largest: Mutex<(u64, Vec<RankedKey>)>,
    /// How many more commands are watched, and one of how many is a sample.
    watched: AtomicU64,
    stride: AtomicU64,
    /// When the counts began, and the counts of Misra and Gries.
    busiest: Mutex<(u64, Vec<RankedKey>)>,
}

impl std::fmt::Debug for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Usage").finish_non_exhaustive()
    }
}

impl Usage {
    /// Whether commands should be passed to [`Usage::takes_sample`].
    #[inline]
    pub fn is_watched(&self) -> bool {
        self.watched.load(Relaxed) > 0
    }

    /// Whether the next command's key should be counted.
    pub fn takes_sample(&self) -> bool {
        // A lost update only takes another sample. The hash keeps a regular workload from hiding between the samples.
        let left = self.watched.load(Relaxed).saturating_sub(1);
        self.watched.store(left, Relaxed);
        (left.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).is_multiple_of(self.stride.load(Relaxed))
    }

    /// Counts a sample.
    pub fn count(&self, db: u16, key: &[u8]) {
        let (sample, (_, keys)) = (RankedKey::new(db, key, self.stride.load(Relaxed)), &mut *self.busiest.lock());
        if let Some(known) = keys.iter_mut().find(|known| (known.db, &known.key) == (db, &sample.key)) {
            known.amount += sample.amount;
        } else if keys.len() < COUNTED {
            keys.push(sample);
        } else {
            keys.iter_mut().for_each(|known| known.amount = known.amount.saturating_sub(sample.amount));
            keys.retain(|known| known.amount > 0);
        }
    }

    /// The busiest keys so far. Sampling then continues for a while.
    pub fn busiest(&self, now_ms: u64, commands_per_second: u64) -> Vec<RankedKey> {
        let stride = 1 + commands_per_second / SAMPLE_RATE;
        self.stride.store(stride, Relaxed);
        self.watched.store(SAMPLES * stride, Relaxed);

        let mut counts = self.busiest.lock();
        let age_ms = now_ms.abs_diff(counts.0);
        let mut keys = if age_ms < 2 * WINDOW_MS { counts.1.clone() } else { Vec::new() };
        if age_ms > WINDOW_MS {
            *counts = (now_ms, Vec::new());
        }

        // A single sample says nothing.
        keys.retain(|key| key.amount > stride);
        RankedKey::rank(&mut keys);
        keys
    }
}
