//! Records the unit in which this process crashes or hangs, for `quorate skip` (see [`Skips`]).
//!
//! Only a fault of the applying thread itself counts as a crash. A kill, a power failure or a lack of memory says
//! nothing about the entry.

#![allow(unsafe_code, reason = "only a signal handler can act on a crash, and only libc can install one")]

use std::ffi::{CStr, CString, c_int, c_void};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{Applying, Skips, UnitId};
use rustix::fs::{CWD, Mode, OFlags};

use super::{META_GROUP, TENANTS};

/// The signals of faults. A stack overflow ends with SIGABRT. SIGBUS has local causes.
const SIGNALS: [c_int; 5] = [libc::SIGSEGV, libc::SIGABRT, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP];
/// A unit hangs if this many checks in a row find it. Counting checks instead of time excuses a paused process.
const CHECKS: u32 = 12;

struct Installed {
    /// The data directory.
    dir: CString,
    /// The actions of [`SIGNALS`] before ours.
    previous: [libc::sigaction; SIGNALS.len()],
}

static INSTALLED: OnceLock<Installed> = OnceLock::new();

/// The groups, each with the unit that the last checks have found, and their number.
type Watched = Vec<(Weak<Skips>, Option<UnitId>, u32)>;

static WATCHED: Mutex<Option<Watched>> = Mutex::new(None);

/// Watches a group until it drops `skips`. The first call is for the main group: a unit that runs for its `timeout`
/// counts as hanging.
pub(super) fn start(skips: &Arc<Skips>, timeout: Duration) -> io::Result<()> {
    let mut watched = WATCHED.lock();
    if watched.is_none() {
        record_crashes(CString::new(skips.failures_path().with_file_name(".").as_os_str().as_bytes())?);
        // A thread of its own, because a hanging entry can block all others.
        std::thread::Builder::new().name("watchdog".into()).spawn(move || watch(timeout))?;
    }
    watched.get_or_insert_default().push((Arc::downgrade(skips), None, 0));
    Ok(())
}

fn watch(timeout: Duration) {
    loop {
        std::thread::sleep(timeout / CHECKS);
        WATCHED.lock().get_or_insert_default().retain_mut(|(skips, last, checks)| {
            let Some(skips) = skips.upgrade() else { return false };
            let current = skips.applying().current();
            *checks = if current == *last { checks.saturating_add(1) } else { 0 };
            *last = current;
            if let Some(unit) = current.filter(|_| *checks == CHECKS) {
                skips.report_hang(unit, timeout);
            }
            true
        });
    }
}

fn record_crashes(dir: CString) {
    INSTALLED.get_or_init(|| {
        let install = |signal| {
            // Safety: zeros are a valid action, and the handler has the signature that SA_SIGINFO needs.
            unsafe {
                let [mut action, mut previous]: [libc::sigaction; 2] = std::mem::zeroed();
                action.sa_sigaction = on_fault as *const () as usize;
                // The thread's own stack may be full.
                action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESETHAND;
                libc::sigaction(signal, &action, &mut previous);
                previous
            }
        };
        Installed { dir, previous: SIGNALS.map(install) }
    });
}

/// Appends the current unit to the file, and lets the previous action end the process. Neither locks nor allocates.
extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // Safety: the kernel passes valid information, which has a sender if its code is not positive.
    let sender = unsafe { ((*info).si_code <= 0).then(|| (*info).si_pid()) };
    if let Some(installed) = INSTALLED.get() {
        let is_own = sender.is_none_or(|pid| pid.cast_unsigned() == std::process::id());
        if let Some((group, unit)) = Applying::take_from_thread().filter(|_| is_own) {
            let (mut line, mut name) = (io::Cursor::new([0; 64]), io::Cursor::new([0; 80]));
            let _ = writeln!(line, "{unit}");
            if group != META_GROUP {
                let _ = write!(name, "{TENANTS}/{group}/");
            }
            let _ = write!(name, "group-{group}.stuck");
            let name = CStr::from_bytes_until_nul(name.get_ref()).unwrap_or_default();
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
            let dir = rustix::fs::openat(CWD, &*installed.dir, OFlags::DIRECTORY, Mode::empty());
            if let Ok(file) = dir.and_then(|dir| rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)) {
                let _ = rustix::io::write(&file, &line.get_ref()[..line.position() as usize]);
            }
        }
        if let Some((_, previous)) = SIGNALS.iter().zip(&installed.previous).find(|(known, _)| **known == signal) {
            // Safety: the kernel has returned this action.
            unsafe { libc::sigaction(signal, previous, std::ptr::null_mut()) };
        }
    }
    // These faults occur again when the handler returns.
    if sender.is_some() || ![libc::SIGSEGV, libc::SIGILL].contains(&signal) {
        // Safety: raising a signal has no preconditions.
        unsafe { libc::raise(signal) };
    }
}
