//! ACL LOG: the commands and authentications that this member has denied.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::config::{Id, Settings};
use crate::memory::local::ChargedLog;
use crate::metrics::Metrics;

/// As in Redis, a denial joins an equal one among this many of the latest, if that is at most a minute old.
const COMPARED: usize = 10;
const JOINED_MS: u64 = 60_000;
/// Names are cut to this length, because clients choose them.
const NAME_BYTES: usize = 1024;

/// What was denied.
#[derive(Clone, Copy, Debug)]
pub struct Denied<'a> {
    /// `auth`, `command`, `database`, `key` or `channel`.
    pub reason: &'static str,
    /// `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// The command, key or channel.
    pub object: &'a [u8],
    /// The user's name.
    pub user: &'a [u8],
}

/// Equal denials. The fields are those of ACL LOG.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "see `Denied`")]
pub struct LoggedDenial {
    pub count: u64,
    pub reason: &'static str,
    pub context: &'static str,
    pub object: Bytes,
    pub user: Bytes,
    /// The last client's line in CLIENT LIST.
    pub client: String,
    pub id: u64,
    pub created_ms: u64,
    pub updated_ms: u64,
}

/// The latest denials.
pub struct DenialLog {
    settings: Settings,
    /// The next id, and the entries, the latest first.
    entries: Mutex<(u64, ChargedLog<LoggedDenial>)>,
}

impl DenialLog {
    pub(super) fn new(settings: Settings) -> Self {
        Self { settings, entries: Mutex::default() }
    }

    /// Records and counts a denial.
    pub fn add(&self, denied: Denied<'_>, mut client: String, now_ms: u64, metrics: &Metrics) {
        let Denied { reason, context, object, user } = denied;
        // Libraries try this on every connection. Redis rejects it as unknown, so rules written for Redis never permit
        // it.
        if (reason, object) == ("command", b"client|maint_notifications") {
            return;
        }
        metrics.count_denial(reason);
        let [object, user] = [object, user].map(|name| Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES)]));
        client.truncate(client.floor_char_boundary(4 * NAME_BYTES));
        client.shrink_to_fit();
        let bytes = object.len() + user.len() + client.len();
        let (next_id, entries) = &mut *self.entries.lock();
        entries.charge_to(&metrics.local);
        let is_equal = |known: &LoggedDenial| {
            (known.reason, known.context, &known.object, &known.user) == (reason, context, &object, &user)
                && known.updated_ms.abs_diff(now_ms) <= JOINED_MS
        };
        let position = entries.iter().take(COMPARED).position(is_equal);
        let equal = position.and_then(|at| entries.remove(at));
        let (count, id, created_ms) =
            equal.map_or((0, *next_id, now_ms), |equal| (equal.count, equal.id, equal.created_ms));
        *next_id += u64::from(count == 0);
        let (count, updated_ms) = (count + 1, now_ms);
        let denial = LoggedDenial { count, reason, context, object, user, client, id, created_ms, updated_ms };
        entries.push(denial, bytes, self.settings.number(Id::AcllogMaxLen) as usize);
    }

    /// At most this many entries, the latest first.
    pub fn latest(&self, count: usize) -> Vec<LoggedDenial> {
        self.entries.lock().1.iter().take(count).cloned().collect()
    }

    /// Removes all entries.
    pub fn reset(&self) {
        self.entries.lock().1.truncate(0);
    }
}
