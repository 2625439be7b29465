//! The open cursors of FT.AGGREGATE. They belong to one tenant on one member, and any connection of their user can read
//! them.
//!
//! A cursor holds the remaining rows of a complete result. So its pages show one instant, and it keeps no view of the
//! keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::memory::local::{Charge, LocalAccount};
use quorate_common::offload::LARGE_BYTES;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::{self, Level};
use quorate_search::{CursorOptions, Rows};
use quorate_shard::Task;

/// Maximum number of a tenant's cursors on one member.
const MAX_CURSORS: usize = 1024;
/// All cursors together may take one of this many parts of the tenant's local account.
const ACCOUNT_PARTS: usize = 2;
/// Approximate memory of a cursor without its rows.
const CURSOR_BYTES: usize = 1024;
/// Ids have this many bits, so that clients whose numbers are doubles keep them exact.
const ID_BITS: u32 = 52;

const NOT_FOUND: CmdError = CmdError::fixed("Cursor not found");
const TOO_MANY: CmdError = CmdError::fixed(
    "ERR Too many cursors are open on this member; none was created. Read cursors to their end, or close them with FT.CURSOR DEL",
);
const NO_MEMORY: CmdError = CmdError::fixed(
    "OOM The rows of the cursor exceed the tenant's local memory; none was created. Add a LIMIT, or close other cursors",
);
const NO_HEADROOM: CmdError = CmdError::fixed(
    "OOM The rows of the cursor exceed the available memory (memory-limit); none was created. Add a LIMIT, or close other cursors",
);

/// What a command must match to use a cursor.
#[derive(PartialEq, Eq)]
pub(crate) struct Owner {
    /// The name and the revision of the user. A change of the user may have ended its access to the rows.
    pub(crate) user: Option<(Bytes, u64)>,
    /// The index or alias, as the client has named it.
    pub(crate) index: Vec<u8>,
}

/// The rows that a client has not read yet.
pub(crate) struct Cursor {
    pub(crate) owner: Owner,
    pub(crate) options: CursorOptions,
    pub(crate) rows: Rows,
    /// The memory of the rows, in the tenant's local account.
    pub(crate) charge: Charge,
}

impl Cursor {
    fn bytes(&self) -> usize {
        CURSOR_BYTES + self.owner.index.len() + self.rows.bytes()
    }
}

/// A cursor between two reads.
struct IdleCursor {
    cursor: Cursor,
    /// Removes the cursor after MAXIDLE. Dropping the task stops it.
    _expiry: Task<()>,
}

/// The idle cursors by id. A session takes a cursor out while it writes a page.
#[derive(Default)]
pub(crate) struct Cursors(Arc<Mutex<BTreeMap<u64, IdleCursor>>>);

impl Cursors {
    /// Returns the id for a new cursor, which is never 0. Ids are random, so that the id of another member finds no
    /// cursor here.
    pub(crate) fn new_id(&self, random: u64) -> u64 {
        let cursors = self.0.lock();
        let mut id = (random >> (u64::BITS - ID_BITS)).max(1);
        while cursors.contains_key(&id) {
            id += 1;
        }
        id
    }

    /// Checks that the limits allow another cursor, and charges its memory to the tenant's account.
    pub(crate) fn admit(&self, cursor: &Cursor, account: &LocalAccount, level: Level) -> Result<(), CmdError> {
        let cursors = self.0.lock();
        if cursors.len() >= MAX_CURSORS {
            return Err(TOO_MANY);
        }

        let other_bytes: usize = cursors.values().map(|idle| idle.cursor.charge.bytes()).sum();
        let is_within_share = other_bytes + cursor.bytes() <= cursor.charge.share(ACCOUNT_PARTS);
        if is_within_share && cursor.charge.set(cursor.bytes()) {
            return Ok(());
        }

        // Without a limit of its own, the account has a part of the member's headroom.
        Err(if account.limit().is_none() && level >= level::NAMED_LIMITS { NO_HEADROOM } else { NO_MEMORY })
    }

    /// Keeps an admitted cursor until its next read, or until it has been idle for too long.
    pub(crate) fn keep(&self, id: u64, cursor: Cursor) {
        cursor.charge.set(cursor.bytes());

        let max_idle = Duration::from_millis(cursor.options.max_idle_ms);
        let table = Arc::downgrade(&self.0);
        let expire = async move {
            tokio::time::sleep(max_idle).await;
            let expired = table.upgrade().and_then(|cursors| cursors.lock().remove(&id));

            // Freeing many rows would hold up the clients of this thread.
            if let Some(large) = expired.filter(|idle| idle.cursor.rows.bytes() >= LARGE_BYTES) {
                let _ = quorate_raft::blocking(move || drop(large)).await;
            }
        };

        // The task starts under the lock, so that it cannot expire the cursor before that is in the table.
        let mut cursors = self.0.lock();
        cursors.insert(id, IdleCursor { cursor, _expiry: Task::start(expire) });
    }

    /// Takes a cursor out, if it has this owner.
    pub(crate) fn take(&self, id: u64, owner: &Owner) -> Result<Cursor, CmdError> {
        let mut cursors = self.0.lock();
        let is_owned = cursors.get(&id).is_some_and(|idle| idle.cursor.owner == *owner);
        let taken = if is_owned { cursors.remove(&id) } else { None };
        taken.map(|idle| idle.cursor).ok_or(NOT_FOUND)
    }
}
