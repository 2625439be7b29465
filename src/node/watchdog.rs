//! Records the unit in which this process crashes or hangs, for `quorate skip` (see [`Skips`]).
//!
//! Only a fault of the applying thread itself counts as a crash. A kill, a power failure or a lack of memory says
//! nothing about the entry.

#![allow(unsafe_code, reason = "only a signal handler can act on a crash, and only libc can install one")]

use std::ffi::{CString, c_int, c_void};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_raft::{Applying, Skips};
use rustix::fs::{Mode, OFlags};

/// The signals of faults. A stack overflow ends with SIGABRT. SIGBUS has local causes.
const SIGNALS: [c_int; 5] = [libc::SIGSEGV, libc::SIGABRT, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP];
/// A unit hangs if this many checks in a row find it. Counting checks instead of time excuses a paused process.
const CHECKS: u32 = 12;

struct Installed {
    path: CString,
    /// The actions of [`SIGNALS`] before ours.
    previous: [libc::sigaction; SIGNALS.len()],
}

static INSTALLED: OnceLock<Installed> = OnceLock::new();

/// Watches a member until it drops `skips`. A unit that runs for `timeout` counts as hanging.
pub(super) fn start(skips: &Arc<Skips>, timeout: Duration) -> io::Result<()> {
    record_crashes(CString::new(skips.failures_path().as_os_str().as_bytes())?);
    let skips = Arc::downgrade(skips);
    // A thread of its own, because a hanging entry can block all others.
    let watch = move || {
        let (mut last, mut checks) = (None, 0);
        loop {
            std::thread::sleep(timeout / CHECKS);
            let Some(skips) = skips.upgrade() else { return };
            let current = skips.applying().current();
            checks = if current == last { u32::saturating_add(checks, 1) } else { 0 };
            last = current;
            if let Some(unit) = current.filter(|_| checks == CHECKS) {
                skips.report_hang(unit, timeout);
            }
        }
    };
    std::thread::Builder::new().name("watchdog".into()).spawn(watch).map(drop)
}

fn record_crashes(path: CString) {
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
        Installed { path, previous: SIGNALS.map(install) }
    });
}

/// Appends the current unit to the file, and lets the previous action end the process. Neither locks nor allocates.
extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // Safety: the kernel passes valid information, which has a sender if its code is not positive.
    let sender = unsafe { ((*info).si_code <= 0).then(|| (*info).si_pid()) };
    if let Some(installed) = INSTALLED.get() {
        let is_own = sender.is_none_or(|pid| pid.cast_unsigned() == std::process::id());
        if let Some(unit) = Applying::take_from_thread().filter(|_| is_own) {
            let mut line = io::Cursor::new([0; 64]);
            let _ = writeln!(line, "{unit}");
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
            if let Ok(file) = rustix::fs::open(&*installed.path, flags, Mode::RUSR | Mode::WUSR) {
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
