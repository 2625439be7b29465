//! The signal handler that records the unit in which this process crashes.
//!
//! Only a fault of the applying thread itself counts as a crash. A kill, a power failure or a lack of memory says
//! nothing about the entry.
//!
//! Invariant: the handler neither locks nor allocates, because the fault may have interrupted either.

#![allow(unsafe_code, reason = "only a signal handler can act on a crash, and only libc can install one")]

use std::ffi::{CStr, CString, c_int, c_void};
use std::io::{Cursor, Write};
use std::sync::OnceLock;

use quorate_raft::{Applying, GroupId, UnitId};
use rustix::fs::{CWD, Mode, OFlags, openat};

use crate::node::META_GROUP;
use crate::node::layout::TENANTS;

/// The signals of faults. A stack overflow ends with SIGABRT. SIGBUS has local causes.
const SIGNALS: [c_int; 5] = [libc::SIGSEGV, libc::SIGABRT, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP];
/// The faults that occur again when the handler returns, because the processor repeats the instruction.
const REPEATING_SIGNALS: [c_int; 2] = [libc::SIGSEGV, libc::SIGILL];

/// What the handler needs.
struct Installed {
    data_dir: CString,
    /// The actions that [`SIGNALS`] had before.
    previous_actions: [libc::sigaction; SIGNALS.len()],
}

static INSTALLED: OnceLock<Installed> = OnceLock::new();

/// Records the crashes of this process in its data directory. Later calls do nothing.
pub(super) fn install_handler(data_dir: CString) {
    INSTALLED.get_or_init(|| Installed { data_dir, previous_actions: SIGNALS.map(install_for) });
}

/// Returns the previous action of the signal.
fn install_for(signal: c_int) -> libc::sigaction {
    // Safety: zeros are a valid action, and the handler has the signature that SA_SIGINFO needs.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_fault as *const () as usize;
        // The handler runs on another stack, because the thread's own may be full.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESETHAND;

        let mut previous: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, &action, &mut previous);
        previous
    }
}

/// Records the unit that this thread applies, and lets the previous action end the process.
extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // A signal has a sender if a process has sent it, as `abort` does. A fault of the processor has none.
    // Safety: the kernel passes valid information, which has a sender if its code is not positive.
    let sender = unsafe { ((*info).si_code <= 0).then(|| (*info).si_pid()) };
    let is_from_this_process = sender.is_none_or(|pid| pid.cast_unsigned() == std::process::id());

    if let Some(installed) = INSTALLED.get() {
        if let Some((group, unit)) = Applying::take_from_thread()
            && is_from_this_process
        {
            installed.record(group, unit);
        }
        installed.restore_previous_action(signal);
    }

    let occurs_again = sender.is_none() && REPEATING_SIGNALS.contains(&signal);
    if !occurs_again {
        // Safety: raising a signal has no preconditions.
        unsafe { libc::raise(signal) };
    }
}

impl Installed {
    /// Appends a unit to the file in which a group's [`Skips`](quorate_raft::Skips) look for failures.
    fn record(&self, group: GroupId, unit: UnitId) {
        let mut line = Cursor::new([0; 64]);
        let _ = writeln!(line, "{unit}");
        let line = &line.get_ref()[..line.position() as usize];

        // The zeros that remain in the buffer end the path.
        let mut path = Cursor::new([0; 80]);
        if group != META_GROUP {
            let _ = write!(path, "{TENANTS}/{group}/");
        }
        let _ = write!(path, "group-{group}.stuck");
        let path = CStr::from_bytes_until_nul(path.get_ref()).unwrap_or_default();

        let Ok(dir) = openat(CWD, &*self.data_dir, OFlags::DIRECTORY, Mode::empty()) else { return };
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
        if let Ok(file) = openat(dir, path, flags, Mode::RUSR | Mode::WUSR) {
            let _ = rustix::io::write(&file, line);
        }
    }

    fn restore_previous_action(&self, signal: c_int) {
        if let Some(at) = SIGNALS.iter().position(|known| *known == signal) {
            // Safety: the kernel has returned this action.
            unsafe { libc::sigaction(signal, &self.previous_actions[at], std::ptr::null_mut()) };
        }
    }
}
