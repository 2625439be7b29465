//! Follows a source that refuses PSYNC: copies its keys with SCAN and DUMP, and again when a notification names them.
//!
//! The [`Copier`] works in *turns*. Each turn copies some changed keys, and then continues the scan if one runs.
//!
//! | module | contents |
//! |---|---|
//! | `start` | connects to the masters, and runs the copier beside their subscriptions |
//! | `turns` | chooses the next keys, and serves the requests of the cut-over |
//! | `pipelines` | reads keys within the rate limit, compares them, and writes them |
//! | `polling` | finds the changes that cause no notification, in the source's statistics |
//!
//! Invariant: the link subscribes before it scans, and takes a key from the inbox before it reads it. So a later change
//! names the key again. Notifications are lost between connections, so each connection begins with a scan.

mod pipelines;
mod polling;
mod start;
mod turns;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_keyspace::Link;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::pipelines::PendingWrites;
use self::polling::Polling;
pub(crate) use self::start::run;
use crate::address::Credentials;
use crate::connection::Connection;
use crate::description::Description;
use crate::key_reads::ExpiryCommand;
use crate::links::{Links, ScanGoal, ScanRequest, ScanView};
use crate::notifications::{Inbox, KeySet};
use crate::writer::Writer;

/// Maximum number of keys in a pipeline.
const PIPELINE_KEYS: usize = 250;
/// Interval at which the link reads the source's command statistics. While the link waits for its rate limit, it also
/// reports its progress at this interval.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Why a key is copied. Except after a change, a key is written only if it differs from the link's copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// A notification has named the key.
    Change,
    /// The key is a stream, and the consumer groups of any stream may have changed.
    ConsumerGroups,
    /// A scan of a master has found the key.
    ScanOfSource,
    /// A scan of the link's copy has found the key. It is deleted if the source lacks it, and never written.
    ScanOfCopy,
}

/// Copies the keys of a source. The submodules add its methods.
struct Copier<'a> {
    links: &'a Links,
    credentials: &'a Credentials,
    writer: Writer<'a>,
    link: Link,
    description: Description,
    /// A connection to the master of each shard of the description.
    masters: Vec<Connection>,
    expiry_command: ExpiryCommand,

    inbox: &'a Inbox,
    /// The keys that wait for their copy, each with its database. The inbox is read again only when none are left, so
    /// that hot keys starve no others.
    due_keys: BTreeMap<(u16, Vec<u8>), Cause>,
    scan: Scan,
    streams: Streams,
    polling: Polling,

    requests: mpsc::Receiver<ScanRequest>,
    /// The request that waits or runs.
    request: Option<ScanRequest>,
    /// The earliest time at which the rate limit allows another pipeline.
    next_read_at: Instant,
    pending_writes: PendingWrites,
}

/// A pass over all keys of the link's copy and of the source.
#[derive(Default)]
struct Scan {
    /// The parts of the present scan that are not complete. The first is in progress.
    remaining: VecDeque<ScanPart>,
    /// Changes may have been missed, so another scan must follow.
    is_needed: bool,
    /// The keys of the source that the present or last scan has read.
    scanned_keys: u64,
    /// The keys that have differed since that scan began.
    repaired_keys: u64,
}

impl Scan {
    /// Returns whether a scan runs, or is about to.
    fn is_active(&self) -> bool {
        self.is_needed || !self.remaining.is_empty()
    }
}

/// The scan of one database in one place.
#[derive(Clone, Copy)]
struct ScanPart {
    place: Place,
    db: u16,
    cursor: u64,
}

/// Whose keys a part of a scan lists.
#[derive(Clone, Copy)]
enum Place {
    Copy,
    /// The master with this index.
    Master(usize),
}

/// The keys of the source that are streams. No notification shows a change of their consumer groups, so the link then
/// copies them all.
struct Streams {
    keys: KeySet,
    /// The consumer groups of any stream may have changed.
    are_stale: bool,
    /// The earliest time of their next copy.
    next_copy_at: Instant,
}

impl Copier<'_> {
    /// Returns the present limit in keys and kilobytes per second. A request lifts it, except for a scan that the
    /// request has not asked for.
    fn rate_limit(&self) -> Option<u32> {
        let is_lifted = match self.request.as_ref().map(|request| request.goal) {
            Some(ScanGoal::CompareAll) => true,
            Some(ScanGoal::CatchUp) => !self.scan.is_active(),
            None => false,
        };
        if is_lifted { None } else { self.description.scan_rate }
    }

    /// Reduces a number of keys to what the rate limit allows in one second.
    fn within_rate(&self, keys: usize) -> usize {
        self.rate_limit().map_or(keys, |rate| keys.min(rate as usize))
    }

    /// Updates the link's status. `keys_in_progress` are the changed keys that the present turn has taken from
    /// `due_keys`.
    fn report_progress(&self, keys_in_progress: usize) {
        let keys_in_inbox = self.inbox.received.lock().changed.keys.len();
        let pending_keys = (keys_in_progress + self.due_keys.len() + keys_in_inbox) as u64;
        let view = ScanView { is_scanning: self.scan.is_active(), scanned_keys: self.scan.scanned_keys, pending_keys };

        let mut status = self.links.follow_status.lock();
        status.scan = Some(view);
        status.error = None;
    }
}
