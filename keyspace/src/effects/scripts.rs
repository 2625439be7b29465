//! The commands that scripts have called, for statistics, MONITOR and the log file.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Maximum size of the commands and of the messages that a script leaves here.
const SHOWN_BYTES: usize = 1 << 20;
/// Approximate memory of a command or a message in addition to its bytes.
const SHOWN_HEAD: usize = 64;

/// Statistics of the calls of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallCounts {
    /// Calls that ran.
    pub calls: u64,
    /// Calls that ran and returned an error.
    pub failed: u64,
    /// Calls that were refused before they ran.
    pub rejected: u64,
    /// The estimated time of those that ran, in microseconds.
    pub micros: u64,
}

impl CallCounts {
    fn add(&mut self, other: Self) {
        self.calls += other.calls;
        self.failed += other.failed;
        self.rejected += other.rejected;
        self.micros += other.micros;
    }
}

/// A call that the user of a script may not make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeniedCall {
    /// The user's name.
    pub user: Bytes,
    /// See [`Denial::reason`](crate::acl::Denial::reason).
    pub reason: &'static str,
    /// The command, key or channel.
    pub object: Bytes,
}

/// The commands that one run of a script has called.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptCalls {
    /// The calls by the names of the command and of the subcommand, which can be empty.
    pub counts: BTreeMap<[&'static str; 2], CallCounts>,
    /// Number of errors by their first word, without the one that the client of the script gets.
    pub errors: BTreeMap<String, u64>,
    /// The commands, each with its database, if a client monitors them.
    pub shown: Vec<(u16, Vec<Bytes>)>,
    /// The messages of `redis.log`, each with its level.
    pub messages: Vec<(u8, String)>,
    /// The calls that were denied.
    pub denied: Vec<DeniedCall>,
    undeclared_prefix: Option<Vec<u8>>,
    /// The counts until [`ScriptCalls::finish`]. Names come from the command tables, so their addresses identify them.
    tally: Vec<([&'static str; 2], CallCounts)>,
    is_wanted: bool,
    is_monitored: bool,
    room: usize,
}

impl ScriptCalls {
    /// Starts to collect. `is_wanted` is false on members without a client that gets the reply: they collect only for
    /// their monitors.
    pub(crate) fn new(is_wanted: bool, is_monitored: bool) -> Self {
        Self { is_wanted, is_monitored, room: SHOWN_BYTES, ..Self::default() }
    }

    /// The part that monitors need.
    #[must_use]
    pub fn only_shown(&self) -> Self {
        Self { shown: self.shown.clone(), ..Self::default() }
    }

    /// Approximate memory.
    pub fn bytes(&self) -> usize {
        let (nodes, texts) = (self.counts.len() + self.errors.len(), SHOWN_BYTES.saturating_sub(self.room));
        size_of::<Self>() + nodes.next_multiple_of(11) * SHOWN_HEAD + texts
    }

    /// Within one script, each prefix is a start of the previous one.
    pub(crate) fn note_undeclared(&mut self, prefix: &[u8]) {
        if self.is_wanted {
            self.undeclared_prefix.get_or_insert_with(|| prefix.to_vec()).truncate(prefix.len());
        }
    }

    /// Whether the script has used a key that it could not use in a tenant with several shards.
    pub fn has_undeclared_keys(&self) -> bool {
        self.undeclared_prefix.is_some()
    }

    /// If it has: the common prefix of these keys and the declared ones.
    pub fn undeclared_prefix(&self) -> Option<&[u8]> {
        self.undeclared_prefix.as_deref()
    }

    /// Whether there is nothing to report. Call it before [`ScriptCalls::finish`].
    pub(crate) fn is_empty(&self) -> bool {
        self.tally.is_empty() && self.errors.is_empty() && self.shown.is_empty() && self.messages.is_empty()
    }

    pub(super) fn has_only_counts(&self) -> bool {
        let has_texts = !self.shown.is_empty() || !self.messages.is_empty() || !self.denied.is_empty();
        !has_texts && self.errors.is_empty() && self.undeclared_prefix.is_none()
    }

    /// Adds the counts of another run. Neither is finished.
    pub(super) fn add_counts(&mut self, other: &Self) {
        other.tally.iter().for_each(|(name, counts)| self.count(*name, *counts));
    }

    /// Fills in [`ScriptCalls::counts`].
    pub(crate) fn finish(&mut self) {
        for (name, counts) in std::mem::take(&mut self.tally) {
            self.counts.entry(name).or_default().add(counts);
        }
    }

    fn count(&mut self, name: [&'static str; 2], counts: CallCounts) {
        let is_same = |known: &[&str; 2]| std::ptr::eq(known[0], name[0]) && std::ptr::eq(known[1], name[1]);
        match self.tally.iter_mut().find(|(known, _)| is_same(known)) {
            Some((_, sum)) => sum.add(counts),
            None => self.tally.push((name, counts)),
        }
    }

    #[inline]
    pub(crate) fn called(&mut self, name: [&'static str; 2], micros: u64, failed: bool) {
        if self.is_wanted {
            self.count(name, CallCounts { calls: 1, failed: failed.into(), rejected: 0, micros });
        }
    }

    pub(crate) fn rejected(&mut self, name: [&'static str; 2]) {
        if self.is_wanted {
            self.count(name, CallCounts { rejected: 1, ..CallCounts::default() });
        }
    }

    /// Counts the error reply of a call.
    pub(crate) fn failed(&mut self, line: &[u8]) {
        if self.is_wanted {
            *self.errors.entry(code(line)).or_default() += 1;
        }
    }

    /// The client gets this error. If a call has failed with it, the client's session counts it.
    pub(crate) fn passed_on(&mut self, line: &[u8]) {
        if let Some(count) = self.errors.get_mut(&code(line)) {
            *count = count.saturating_sub(1);
        }
    }

    fn has_room(&mut self, bytes: usize) -> bool {
        let left = self.room.checked_sub(bytes + SHOWN_HEAD);
        self.room = left.unwrap_or(0);
        left.is_some()
    }

    #[inline]
    pub(crate) fn show(&mut self, db: u16, args: &[&[u8]]) {
        if self.is_monitored && self.has_room(args.iter().map(|arg| arg.len() + SHOWN_HEAD).sum()) {
            self.shown.push((db, args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()));
        }
    }

    pub(crate) fn deny(&mut self, user: &Bytes, reason: &'static str, object: &[u8]) {
        if self.is_wanted && self.has_room(object.len()) {
            self.denied.push(DeniedCall { user: user.clone(), reason, object: Bytes::copy_from_slice(object) });
        }
    }

    pub(crate) fn log(&mut self, level: u8, message: &[u8]) {
        if self.is_wanted && self.has_room(message.len()) {
            self.messages.push((level, String::from_utf8_lossy(message).into_owned()));
        }
    }
}

/// The first word of an error.
fn code(line: &[u8]) -> String {
    let end = line.iter().position(|byte| matches!(byte, b' ' | b'\r')).unwrap_or(line.len());
    String::from_utf8_lossy(&line[..end]).into_owned()
}
