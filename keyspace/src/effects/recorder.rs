//! Collects the changes of an entry as Redis commands, for the change log. Unlike other effects, they are the same on
//! all members.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::base::number::{INT_LEN, write_int};
use crate::base::resp::put_command;

/// Maximum size of an entry's commands. A few bytes can cause many, so a larger entry ends the series instead of the
/// memory.
const LARGEST: usize = 768 << 20;

/// The end of the change log. Part of the state, so that readers can continue on any member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangePosition {
    /// Names an unbroken series of changes; 0 while the change log is off.
    pub id: u64,
    /// The index of the last entry with changes, or of the one after which the series begins.
    pub index: u64,
    /// The size of all its commands.
    pub offset: u64,
    /// Their checksum, so that the comparison of the members covers them.
    pub checksum: u64,
}

impl ChangePosition {
    /// Ends an entry, and returns its commands. A new series begins after the entry, with `seed` as its id.
    pub(crate) fn advance(&mut self, recorder: Recorder, is_on: bool, index: u64, seed: u64) -> Bytes {
        if !is_on || self.id == 0 || recorder.state.is_too_large {
            *self = if is_on { Self { id: seed | 1, index, ..Self::default() } } else { Self::default() };
            return Bytes::new();
        }
        if !recorder.bytes.is_empty() {
            let checksum = xxh3_64_with_seed(&recorder.bytes, self.checksum);
            *self = Self { id: self.id, index, offset: self.offset + recorder.bytes.len() as u64, checksum };
        }
        // The log keeps them for a while, and would also keep the unused capacity.
        recorder.bytes.into_boxed_slice().into()
    }
}

/// The place of a record among those of all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Order {
    pub(crate) revision: u64,
    /// The transaction across shards of which the record is a part, or 0.
    pub(crate) transaction: u128,
}

#[derive(Default)]
pub(crate) struct Recorder {
    pub(super) bytes: Vec<u8>,
    /// The offsets in `bytes` at which records for the outbox begin. Commands before the first cut, or after a cut
    /// without an order, go to the change log itself.
    cuts: Vec<(usize, Option<Order>)>,
    /// A lower limit than [`LARGEST`].
    limit: Option<usize>,
    pub(super) state: RecorderState,
}

#[derive(Clone, Copy, Default)]
pub(super) struct RecorderState {
    pub(super) is_on: bool,
    /// The selected database. Each entry selects one, so that a reader can begin with any.
    db: Option<u16>,
    /// The number of open atomic sections, and of the commands in the outermost.
    depth: usize,
    commands: usize,
    /// The number of cuts that were not rolled back.
    cuts: usize,
    /// The running handler has recorded its changes itself.
    is_replaced: bool,
    /// The commands exceed [`Recorder::limit`].
    is_too_large: bool,
}

impl Recorder {
    pub(crate) fn new(is_on: bool) -> Self {
        Self { state: RecorderState { is_on, ..RecorderState::default() }, ..Self::default() }
    }

    /// Applies the limit of an entry; 0: it has none.
    pub(crate) fn with_limit(self, bytes: u64) -> Self {
        Self { limit: usize::try_from(bytes).ok().filter(|bytes| (1..LARGEST).contains(bytes)), ..self }
    }

    /// Maximum size of the commands.
    pub(crate) fn limit(&self) -> usize {
        self.limit.unwrap_or(LARGEST)
    }

    /// The size of the commands so far.
    pub(crate) fn recorded_bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(crate) fn is_on(&self) -> bool {
        self.state.is_on
    }

    pub(crate) fn command(&mut self, db: u16, args: &[&[u8]]) {
        if !self.state.is_on {
            return;
        }
        let bytes: usize = args.iter().map(|arg| arg.len() + 16).sum();
        self.state.is_too_large |= self.bytes.len() + bytes > self.limit();
        if self.state.is_too_large {
            return;
        }
        if self.state.db.replace(db) != Some(db) {
            put_command(&mut self.bytes, &[b"SELECT", write_int(db.into(), &mut [0; INT_LEN])]);
        }
        put_command(&mut self.bytes, args);
        self.state.commands += 1;
    }

    /// `None` if some are missing, because they were too large.
    pub(crate) fn into_commands(self) -> Option<Vec<u8>> {
        (!self.state.is_too_large).then_some(self.bytes)
    }

    /// A command in place of the running one. Without arguments, nothing takes its place.
    pub(crate) fn replacement(&mut self, db: u16, args: &[&[u8]]) {
        if !args.is_empty() {
            self.command(db, args);
        }
        self.state.is_replaced = true;
    }

    /// Whether there was a replacement since the last call.
    pub(crate) fn take_replaced(&mut self) -> bool {
        std::mem::take(&mut self.state.is_replaced)
    }

    pub(crate) fn ping(&mut self) {
        if self.state.is_on {
            put_command(&mut self.bytes, &[b"PING"]);
        }
    }

    /// Begins a record for the outbox, or commands for the change log itself. No atomic section may be open.
    pub(crate) fn cut(&mut self, order: Option<Order>) {
        self.cuts.truncate(self.state.cuts);
        self.cuts.push((self.bytes.len(), order));
        (self.state.is_on, self.state.db, self.state.cuts) = (true, None, self.cuts.len());
    }

    pub(crate) fn has_cuts(&self) -> bool {
        self.state.cuts > 0
    }

    /// The order and the size of the record that gets the next command.
    pub(crate) fn open_record(&self) -> Option<(Order, usize)> {
        let (start, order) = self.cuts[..self.state.cuts].last()?;
        Some(((*order)?, self.bytes.len() - start))
    }

    /// Adds commands from the outboxes to the change log.
    pub(crate) fn add_relayed(&mut self, commands: &[u8]) {
        self.cut(None);
        self.bytes.extend_from_slice(commands);
    }

    /// Removes the records for the outbox. `store` gets `None` for commands that may be incomplete.
    pub(crate) fn take_records(&mut self, mut store: impl FnMut(Order, Option<&[u8]>)) {
        let cuts = &self.cuts[..std::mem::take(&mut self.state.cuts)];
        let Some(&(mut kept, _)) = cuts.first() else { return };
        let ends = cuts[1..].iter().map(|(start, _)| *start).chain([self.bytes.len()]);
        for (&(start, order), end) in cuts.iter().zip(ends) {
            match order {
                Some(order) if self.state.is_too_large => store(order, None),
                Some(order) if start < end => store(order, Some(&self.bytes[start..end])),
                Some(_) => {}
                None => {
                    self.bytes.copy_within(start..end, kept);
                    kept += end - start;
                }
            }
        }
        self.bytes.truncate(kept);
    }

    /// Begins commands that a replica must apply together. Returns the argument of [`Recorder::end_atomic`].
    #[inline]
    pub(crate) fn begin_atomic(&mut self) -> usize {
        if self.state.depth == 0 {
            self.state.commands = 0;
        }
        self.state.depth += 1;
        self.bytes.len()
    }

    #[inline]
    pub(crate) fn end_atomic(&mut self, start: usize) {
        self.state.depth -= 1;
        if self.state.depth == 0 && self.state.commands > 1 && !self.state.is_too_large {
            self.bytes.splice(start..start, *b"*1\r\n$5\r\nMULTI\r\n");
            put_command(&mut self.bytes, &[b"EXEC"]);
        }
    }
}
