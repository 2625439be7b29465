//! HyperLogLogs: strings that estimate how many distinct elements were added.
//!
//! The strings are the same, byte for byte, as those of Redis after the same commands. There is one exception: PFCOUNT
//! changes nothing here, so it does not store the cardinality that it has computed. It returns a stored one that is
//! valid, in a string that comes from Redis.

mod debug;
mod dense;
mod estimate;
mod sparse;
mod value;

use self::debug::{pfdebug, pfselftest};
use self::value::{HyperLogLog, Registers};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Group, Handler, KeySpec, Meta, Work, acl, flag, key};
use crate::state::view::View;
use crate::types::string::Str;
use crate::types::value::ValueRef;

const CORRUPT: CmdError = CmdError::fixed("INVALIDOBJ Corrupted HLL object detected");

/// The number of registers. A higher one would make the estimate more exact.
const REGISTERS: usize = 1 << 14;
/// The length of the header.
const HEADER: usize = 16;

const ADDED: Event = Event::string("pfadd");

/// Stores a value unless it is unchanged. Returns whether it has changed.
fn store(cx: &mut WriteCx<'_>, key: &[u8], changed: Option<Vec<u8>>, event: Event) -> Result<bool, CmdError> {
    let Some(bytes) = changed else { return Ok(false) };
    let before = cx.string(key)?.map_or(0, Str::len);
    cx.reserve(bytes.len().saturating_sub(before))?;
    cx.set_grown(key, bytes, Ttl::Keep, event);
    Ok(true)
}

fn pfadd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let longest = cx.settings().limit(Setting::HllSparseMaxBytes);
    let mut value = cx.string(key)?.map_or_else(|| Ok(HyperLogLog::new()), HyperLogLog::open)?;
    // Each element can search a sparse value, which grows with the elements. Any change copies the value.
    let searched = if value.is_dense() { 0 } else { value.bytes().len().max(args.remaining().min(longest)) };
    out.meter().charge((args.remaining().min(searched) * searched) as u64 + cost::bytes(value.bytes().len()))?;
    value.add_all(args.rest(), longest)?;
    let changed = value.into_changed();
    out.int(store(cx, key, changed, ADDED)?.into());
    Ok(())
}

fn pfcount(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if let [key] = args.rest() {
        let string = cx.string(key)?;
        out.meter().charge(string.map_or(0, |string| string.len() as u64))?;
        out.int(string.map_or(Ok(0), |string| HyperLogLog::open(string)?.count())?);
        return Ok(());
    }
    out.meter().charge_each(args.remaining() + 1, STEPS * cost::VISIT)?;
    let mut union: Registers = [0; REGISTERS];
    for key in args.rest() {
        if let Some(string) = cx.string(key)? {
            HyperLogLog::open(string)?.merge_into(&mut union)?;
        }
    }
    out.int(estimate::of_registers(&union));
    Ok(())
}

fn pfmerge(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let longest = cx.settings().limit(Setting::HllSparseMaxBytes);
    out.meter().charge_each(args.remaining() + 1, STEPS * cost::VISIT)?;
    let mut union: Registers = [0; REGISTERS];
    let mut dense = false;
    for key in args.rest() {
        if let Some(string) = cx.string(key)? {
            let source = HyperLogLog::open(string)?;
            source.merge_into(&mut union)?;
            dense |= source.is_dense();
        }
    }
    let target = args.next()?;
    let mut value = cx.string(target)?.map_or_else(|| Ok(HyperLogLog::new()), HyperLogLog::open)?;
    if dense {
        value.make_dense()?;
    }
    value.raise_all(&union, longest)?;
    value.invalidate();
    let changed = value.into_changed();
    store(cx, target, changed, ADDED)?;
    out.ok();
    Ok(())
}

/// The dense union of strings, if all of them are valid HyperLogLogs.
pub(crate) fn union<'a>(strings: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let mut registers: Registers = [0; REGISTERS];
    for string in strings {
        HyperLogLog::open(Str::Flat(string)).ok()?.merge_into(&mut registers).ok()?;
    }
    let mut value = HyperLogLog::new();
    value.make_dense().and_then(|()| value.raise_all(&registers, 0)).ok()?;
    value.into_changed()
}

/// Steps of work to visit all registers of a value.
const STEPS: u64 = 100;

/// Each element that raises a register searches a sparse value from its beginning. The first one is part of the
/// command's fixed cost.
fn add_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    /// Bytes that a step searches.
    const BYTES: usize = 64;
    let more = args.len().saturating_sub(3);
    let longest = view.settings().limit(Setting::HllSparseMaxBytes);
    let before = match view.value(db, args[1]) {
        Some(ValueRef::String(string)) if !value::is_sparse(string) => return 0,
        Some(ValueRef::String(string)) => string.len().min(sparse::LONGEST),
        _ => 0,
    };
    let length = before.max(more.min(longest));
    // Hardly more elements than bytes can raise a register.
    (more.min(length) * length / BYTES) as u64
}

fn steps_of_keys(_: &View, _: u16, args: &[&[u8]]) -> u64 {
    args.len() as u64 * STEPS
}

const KEY: Arg = Arg::key("key", 0);

const fn hyperloglog(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let (group, acl, since, level) = (Group::Hyperloglog, acl::HYPERLOGLOG, "2.8.9", level::COLLECTIONS);
    let meta = Meta { name, arity, group, acl, since, level, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The HyperLogLog commands.
pub static COMMANDS: &[Command<Handler>] = &[
    hyperloglog(
        "pfadd",
        -2,
        Handler::Write(pfadd),
        Meta {
            summary: "Adds elements to a HyperLogLog, creating it if the key does not exist.",
            complexity: "O(1) for each element",
            work: Work::Of(add_steps),
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::INSERT)],
            args: &[KEY, Arg::string("element").optional().multiple()],
            ..Meta::BASE
        },
    ),
    hyperloglog(
        "pfcount",
        -2,
        Handler::Read(pfcount),
        Meta {
            summary: "Estimates the number of distinct elements in the union of HyperLogLogs.",
            complexity: "O(N) for N keys, with a large constant",
            work: Work::Of(steps_of_keys),
            flags: flag::MAY_REPLICATE,
            keys: &[KeySpec::range(1, -1, 1, key::RW | key::ACCESS)
                .notes("RW as in Redis, where the command stores the cardinality that it has computed")],
            args: &[KEY.multiple()],
            ..Meta::BASE
        },
    ),
    hyperloglog(
        "pfdebug",
        3,
        Handler::Write(pfdebug),
        Meta {
            summary: "Shows or changes the encoding of a HyperLogLog, for tests.",
            complexity: "O(1) with a large constant",
            work: Work::Of(steps_of_keys),
            flags: flag::DENYOOM | flag::ADMIN | flag::RETURNS_VALUE,
            keys: &[KeySpec::at(2, key::RW | key::ACCESS)],
            args: &[Arg::string("subcommand"), KEY],
            is_internal: true,
            ..Meta::BASE
        },
    ),
    hyperloglog(
        "pfmerge",
        -2,
        Handler::Write(pfmerge),
        Meta {
            summary: "Merges HyperLogLogs into one.",
            complexity: "O(N) for N keys, with a large constant",
            work: Work::Of(steps_of_keys),
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::INSERT), KeySpec::range(2, -1, 1, key::RO | key::ACCESS)],
            args: &[Arg::key("destkey", 0), Arg::key("sourcekey", 1).optional().multiple()],
            ..Meta::BASE
        },
    ),
    hyperloglog(
        "pfselftest",
        1,
        Handler::Read(pfselftest),
        Meta {
            summary: "Tests this server's implementation of HyperLogLogs.",
            complexity: "O(1) with a very large constant",
            work: Work::Of(|_, _, _| debug::SELF_TEST_STEPS),
            flags: flag::ADMIN | flag::UNMARKED,
            is_internal: true,
            ..Meta::BASE
        },
    ),
];
