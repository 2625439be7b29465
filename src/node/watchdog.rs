//! Records the unit in which this process hangs or crashes, for `quorate skip` (see [`Skips`]).
//!
//! Every replica applies the same entries, so such a unit would stop the whole cluster at each start. A thread finds
//! hangs, and a signal handler finds crashes (`crashes.rs`).

mod crashes;

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{Skips, UnitId};

/// A unit hangs if this many checks in a row find it. Counting checks instead of time excuses a paused process.
const CHECKS: u32 = 12;

/// The groups of this process. `None` until the watchdog has started.
static WATCHED: Mutex<Option<Vec<WatchedGroup>>> = Mutex::new(None);

struct WatchedGroup {
    skips: Weak<Skips>,
    /// The unit that the group was applying at the last check.
    last_unit: Option<UnitId>,
    /// The number of checks in a row that have found `last_unit` again.
    unchanged_checks: u32,
}

impl WatchedGroup {
    /// Reports a hanging unit once. Returns false if the group has closed.
    fn check(&mut self, timeout: Duration) -> bool {
        let Some(skips) = self.skips.upgrade() else { return false };

        let current = skips.applying().current();
        self.unchanged_checks = if current == self.last_unit { self.unchanged_checks.saturating_add(1) } else { 0 };
        self.last_unit = current;

        if let Some(unit) = current
            && self.unchanged_checks == CHECKS
        {
            skips.report_hang(unit, timeout);
        }
        true
    }
}

/// Watches a group until it drops `skips`. The first call is for the meta group, and its `timeout` applies to all
/// groups: a unit that runs so long counts as hanging.
pub(super) fn start(skips: &Arc<Skips>, timeout: Duration) -> io::Result<()> {
    let mut watched = WATCHED.lock();
    if watched.is_none() {
        // The files of the meta group are in the data directory itself.
        let data_dir = skips.failures_path().with_file_name(".");
        crashes::install_handler(CString::new(data_dir.as_os_str().as_bytes())?);

        // The watchdog needs a thread of its own, because a hanging entry can block all others.
        std::thread::Builder::new().name("watchdog".into()).spawn(move || watch(timeout))?;
    }

    let group = WatchedGroup { skips: Arc::downgrade(skips), last_unit: None, unchanged_checks: 0 };
    watched.get_or_insert_default().push(group);
    Ok(())
}

fn watch(timeout: Duration) {
    loop {
        std::thread::sleep(timeout / CHECKS);
        WATCHED.lock().get_or_insert_default().retain_mut(|group| group.check(timeout));
    }
}
