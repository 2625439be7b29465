//! The slow log: the last commands that took longer than `slowlog-log-slower-than`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::memory::local::{ChargedLog, LocalAccount};

/// Redis keeps at most this many arguments of an entry …
const MAX_ARGS: usize = 32;
/// … and this many bytes of each.
const MAX_ARG_BYTES: usize = 128;

/// One slow command.
#[derive(Clone, Debug)]
pub struct SlowEntry {
    /// Increasing and unique while the process runs.
    pub id: u64,
    /// Start time in seconds since 1970.
    pub at_s: u64,
    /// Duration in microseconds.
    pub took_us: u64,
    /// Its arguments, shortened.
    pub args: Vec<Vec<u8>>,
    /// Address of the client.
    pub addr: String,
    /// Name of the connection.
    pub name: String,
}

/// The slow log.
#[derive(Debug)]
pub struct SlowLog {
    threshold_us: AtomicI64,
    max_len: AtomicU64,
    log: Mutex<(u64, ChargedLog<SlowEntry>)>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self { threshold_us: AtomicI64::new(10_000), max_len: AtomicU64::new(128), log: Mutex::default() }
    }
}

impl SlowLog {
    pub(super) fn charging(account: &Arc<LocalAccount>) -> Self {
        let slowlog = Self::default();
        slowlog.log.lock().1.charge_to(account);
        slowlog
    }

    /// Sets `slowlog-log-slower-than` (microseconds; negative: off) and `slowlog-max-len`.
    pub fn configure(&self, threshold_us: i64, max_len: u64) {
        self.threshold_us.store(threshold_us, Relaxed);
        self.max_len.store(max_len, Relaxed);
        self.log.lock().1.truncate(max_len as usize);
    }

    /// Whether a command of this duration is recorded. Check this before collecting the arguments of [`Self::push`].
    #[inline]
    pub fn wants(&self, took_us: u64) -> bool {
        let threshold = self.threshold_us.load(Relaxed);
        threshold >= 0 && took_us >= threshold as u64 && self.max_len.load(Relaxed) > 0
    }

    /// Records a command, and how many others ran in the same unit.
    pub fn push<A: AsRef<[u8]>>(
        &self,
        at_s: u64,
        took_us: u64,
        (args, others): (&[A], usize),
        addr: String,
        name: String,
    ) {
        let mut args = shorten(args);
        if others > 0 {
            args.push(format!("... ({others} more commands)").into_bytes());
        }
        let arg_bytes: usize = args.iter().map(|arg| size_of::<Vec<u8>>() + arg.capacity()).sum();
        let (bytes, mut log) = (arg_bytes + addr.len() + name.len(), self.log.lock());
        let id = log.0;
        log.0 += 1;
        log.1.push(SlowEntry { id, at_s, took_us, args, addr, name }, bytes, self.max_len.load(Relaxed) as usize);
    }

    /// The newest `count` entries, newest first.
    pub fn newest(&self, count: usize) -> Vec<SlowEntry> {
        self.log.lock().1.iter().take(count).cloned().collect()
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.log.lock().1.iter().len()
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries. Ids continue.
    pub fn reset(&self) {
        self.log.lock().1.truncate(0);
    }
}

fn shorten<A: AsRef<[u8]>>(args: &[A]) -> Vec<Vec<u8>> {
    let kept = if args.len() > MAX_ARGS { MAX_ARGS - 1 } else { args.len() };
    let mut out: Vec<Vec<u8>> = args[..kept]
        .iter()
        .map(|arg| {
            let arg = arg.as_ref();
            match arg.len().checked_sub(MAX_ARG_BYTES) {
                Some(more) if more > 0 => {
                    let mut cut = arg[..MAX_ARG_BYTES].to_vec();
                    cut.extend_from_slice(format!("... ({more} more bytes)").as_bytes());
                    cut
                }
                _ => arg.to_vec(),
            }
        })
        .collect();
    if kept < args.len() {
        out.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_newest_and_counts_on_after_reset() {
        let log = SlowLog::default();
        assert!(!log.wants(9_999) && log.wants(10_000));
        log.configure(0, 2);
        assert!(log.wants(0));
        for i in 0..3u64 {
            log.push(i, i, (&["get", "k"], 0), String::new(), String::new());
        }
        assert_eq!(log.newest(10).iter().map(|e| e.id).collect::<Vec<_>>(), [2, 1]);
        log.reset();
        log.push(0, 0, (&["get"], 5), String::new(), String::new());
        assert_eq!(log.newest(1)[0].id, 3);
        assert_eq!(log.newest(1)[0].args, [&b"get"[..], b"... (5 more commands)"]);
        log.configure(-1, 2);
        assert!(!log.wants(u64::MAX));
    }

    #[test]
    fn long_commands_are_cut_as_redis_cuts_them() {
        let args: Vec<Vec<u8>> = (0..40).map(|i| vec![b'a'; if i == 1 { 200 } else { 3 }]).collect();
        let cut = shorten(&args);
        assert_eq!(cut.len(), 32);
        assert_eq!(cut[31], b"... (9 more arguments)");
        assert!(cut[1].ends_with(b"a... (72 more bytes)"));
    }
}
