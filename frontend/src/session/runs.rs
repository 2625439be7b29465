//! Decides which commands of a batch run together.
//!
//! Larger runs need fewer locks and log round trips, but a client must not make the member hold a pipeline of large
//! replies.

use quorate_keyspace::entry::{UnitHead, UnitKind};
use quorate_keyspace::flash::without_io;
use quorate_keyspace::level::MEASURED_WORK;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{self, flag};
use quorate_keyspace::{Admission, Budget, Moment, ReadRun, View};
use quorate_shard::shard::engine::Engine;
use quorate_shard::shard::executor::{ANSWER_BYTES, Unit};

use super::gate::Check;
use super::routing::may_block;
use super::search::drops_documents;
use super::{READ_COMMANDS, Session};
use crate::dispatch::{Admitted, Call, Class, Resolved, slices};

/// Maximum number of commands in a unit of writes that return values of unknown size.
const UNIT_VALUES: usize = 64;
/// The assumed size of the values of a call, if some are on flash.
const UNLOADED_BYTES: usize = 16 << 10;

/// Maximum number of scripts in a unit. The keyspace defers the rest of a unit that takes long.
const UNIT_SCRIPTS: usize = 128;
/// Maximum number of scripts in a unit below feature level 4, where they share `script-work-limit`.
const UNIT_SCRIPTS_SHARING: usize = 16;

/// Whether the reply can be as long as a value. SET returns a value only with its GET option.
pub(super) fn returns_value(call: &Call<'_>) -> bool {
    let has_get = || call.request.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"get"));
    call.entry.class == Class::Read
        || call.entry.has(flag::RETURNS_VALUE) && (call.entry.full_name != "set" || has_get())
}

/// The size of the strings that a call names.
pub(super) fn value_bytes(engine: &Engine, view: &View, db: u16, call: &Call<'_>) -> usize {
    let args = slices(call.request);
    let keys = spec::keys_of(call.entry.meta, &args).unwrap_or_default();
    let sum = || keys.iter().map(|(key, _)| view.string_len(db, args[*key])).sum::<usize>();
    if !engine.uses_flash() {
        return sum();
    }
    let (bytes, misses) = without_io(sum);
    if misses.is_empty() { bytes } else { bytes + UNLOADED_BYTES }
}

/// Encodes a run as one unit.
pub(super) fn unit_of(proto: Proto, db: u16, admission: &Admission<'_>, run: Admitted<'_>) -> Unit {
    let head = UnitHead { kind: UnitKind::Batch, proto, watches: &[] };
    Unit::admitted(head, admission, run.iter().map(|permit| (db, permit)))
}

/// Runs the reads that fit into the budget, and returns their number. `on_reply` gets the end of each reply.
pub(super) fn read_all(
    view: &View,
    moment: &Moment,
    budget: Budget,
    db: u16,
    run: Admitted<'_>,
    out: &mut ReplyBuf,
    on_reply: impl FnMut(usize),
) -> u32 {
    let mut reads = ReadRun::begin(budget, out);
    let calls = run.iter().map(|permit| (permit.keyspace(), permit.request.args(), permit.first_arg));
    reads.read_all(view, moment, db, calls, out, on_reply);
    reads.end(out)
}

impl Session {
    /// Returns the end of the run that starts with the first call: the next command of another class. A few quick reads
    /// between writes run together with the writes, because each switch between reads and writes costs a log round
    /// trip.
    pub(super) fn run_end(&self, calls: &[Resolved<'_>], class: Class) -> usize {
        // Monitors see a script before the commands that it calls.
        let is_shown = |call: &Call<'_>| call.entry.runs_script && self.gate().requires(Check::Monitors);
        let runs_alone =
            |call: &Call<'_>| may_block(call) || self.may_only_read(call) || is_shown(call) || drops_documents(call);
        let skip = |mut at: usize, class: Class, flags: u32| {
            while at < calls.len()
                && calls[at].as_ref().is_ok_and(|call| {
                    call.entry.class == class && call.entry.flags & flags == flags && !runs_alone(call)
                })
            {
                at += 1;
            }
            at
        };
        if calls[0].as_ref().is_ok_and(runs_alone) {
            return 1;
        }
        let mut end = skip(1, class, 0);
        if class != Class::Write {
            return end;
        }
        if self.memory_is_used_up() {
            // A run is rejected as a whole, so commands that need memory do not share it with others. Whether a script
            // does depends on the script.
            let needs_memory = |call: &Resolved<'_>| {
                call.as_ref().ok().filter(|call| !call.entry.runs_script).map(|call| call.entry.has(flag::DENYOOM))
            };
            let first = needs_memory(&calls[0]);
            let alike = calls[..end].iter().take_while(|call| first.is_some() && needs_memory(call) == first);
            return self.bounded(&calls[..alike.count().max(1)]);
        }
        loop {
            let reads = skip(end, Class::Read, flag::FAST);
            let writes = skip(reads, Class::Write, 0);
            if self.state.read_only || writes == reads || reads - end > READ_COMMANDS {
                break;
            }
            end = writes;
        }
        let mut scripts =
            calls[..end].iter().enumerate().filter(|(_, call)| call.as_ref().is_ok_and(|call| call.entry.runs_script));
        let limit = if self.shared.level() < MEASURED_WORK { UNIT_SCRIPTS_SHARING } else { UNIT_SCRIPTS };
        let end = scripts.nth(limit).map_or(end, |(at, _)| at);
        self.bounded(&calls[..end])
    }

    /// Limits a run of writes that return values. The replies of a unit are built and held together, so such commands
    /// share a unit only while the values are small. Only the sizes of existing strings are known, so the number of
    /// other values is limited.
    fn bounded(&self, run: &[Resolved<'_>]) -> usize {
        if run.iter().flatten().filter(|call| returns_value(call)).nth(1).is_none() {
            return run.len();
        }
        let engine = self.route.group(&self.shared).engine();
        let db = self.state.db;
        engine.with(|keyspace| {
            let mut values = 0;
            let mut unknown = 0;
            let mut bytes = 0;
            let mut written = 0;
            for (nth, call) in run.iter().flatten().enumerate() {
                if returns_value(call) {
                    let size = value_bytes(engine, keyspace, db, call);
                    (values, unknown, bytes) = (values + 1, unknown + usize::from(size == 0), bytes + size);
                    // Earlier commands of the unit may have replaced any of the values.
                    let may_be_large = values > UNIT_VALUES && values * written > ANSWER_BYTES;
                    // A member without a replica knows no sizes.
                    if values > 1 && (bytes > ANSWER_BYTES || unknown > UNIT_VALUES || may_be_large || engine.is_fed())
                    {
                        return nth;
                    }
                }
                // Other commands, such as COPY and SETRANGE, can create far more than their arguments.
                let is_bounded = call.entry.has(flag::FAST) || call.entry.full_name == "set";
                written = written.max(if is_bounded { call.request.wire_bytes() } else { ANSWER_BYTES });
            }
            run.len()
        })
    }
}
