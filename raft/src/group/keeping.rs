//! What a witness remembers of its purges (`witness.rs`).

use parking_lot::Mutex;

use crate::activity::Activity;
use crate::runtime::Instant;
use crate::types::MemberId;

/// The purges of a witness.
#[derive(Default)]
pub(crate) struct Keeping {
    pub(super) purging: Activity,
    pub(super) last: Mutex<Attempt>,
}

/// The result of an attempt to purge.
pub(super) struct Attempt {
    pub(super) ended: Instant,
    pub(super) kept_bytes: u64,
    pub(super) awaited: Vec<MemberId>,
}

impl Default for Attempt {
    fn default() -> Self {
        Self { ended: Instant::now(), kept_bytes: 0, awaited: Vec::new() }
    }
}
