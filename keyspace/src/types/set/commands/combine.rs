//! Commands on several sets.

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::{Event, event};
use crate::state::view::View;
use crate::types::set::{Combination, Operation, Set, SetLimits, SetRef};
use crate::types::traits::ValueType;

/// Returns an error if one of the keys holds another type, even if the result does not depend on it.
fn sets<'a>(
    keys: &[&[u8]],
    get: impl Fn(&[u8]) -> Result<Option<SetRef<'a>>, CmdError>,
) -> Result<Vec<Option<SetRef<'a>>>, CmdError> {
    keys.iter().map(|key| get(key)).collect()
}

fn reply(operation: Operation, cx: &ReadCx<'_>, args: &Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let sets = sets(args.rest(), |key| cx.collection::<Set>(key))?;
    let result = Combination::new(operation, &sets, &SetLimits::new(cx.group()), out.meter())?;
    out.set(result.len());
    result.iter().for_each(|member| out.bulk(&member));
    Ok(())
}

pub(super) fn sunion(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(Operation::Union, cx, args, out)
}

pub(super) fn sinter(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(Operation::Intersection, cx, args, out)
}

pub(super) fn sdiff(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(Operation::Difference, cx, args, out)
}

/// The steps of work to combine sets.
fn steps_to_combine(operation: Operation, sets: &[Option<SetRef<'_>>]) -> u64 {
    let mut steps = sets.iter().map(|set| set.map_or(0, |set| set.steps()));
    let all: u64 = steps.clone().sum();
    let others = sets.len().saturating_sub(1) as u64;
    let look_ups = |steps: Option<u64>| steps.unwrap_or(0).saturating_mul(others);
    match operation {
        Operation::Union => all,
        Operation::Intersection => look_ups(steps.min()),
        Operation::Difference => look_ups(steps.next()).min(all),
    }
}

fn store(
    operation: Operation,
    event: &'static str,
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let destination = args.next()?;
    let limits = SetLimits::new(cx.group());
    let steps = steps_to_combine(operation, &sets(args.rest(), |key| cx.collection::<Set>(key))?);
    cx.reserve_work(steps, out.meter())?;
    let sets = sets(args.rest(), |key| cx.collection::<Set>(key))?;
    let result = Combination::new(operation, &sets, &limits, out.meter())?;
    let (len, created) = (result.len(), result.memory());
    if created > cx.memory_left() {
        return Err(CmdError::TOO_MUCH_MEMORY);
    }
    if !result.is_shared(&limits) {
        out.meter().charge(len as u64 * cost::CHANGE + cost::name(created))?;
    }
    let set = result.into_set(&limits);
    cx.reserve(created)?;
    if set.get_ref().is_empty() {
        cx.remove(destination);
    } else {
        cx.set_value(destination, set, Ttl::Clear, Event::new(event::SET, event));
    }
    out.len(len);
    Ok(())
}

pub(super) fn sunionstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(Operation::Union, "sunionstore", cx, args, out)
}

pub(super) fn sinterstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(Operation::Intersection, "sinterstore", cx, args, out)
}

pub(super) fn sdiffstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(Operation::Difference, "sdiffstore", cx, args, out)
}

pub(super) fn sintercard(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const NO_KEYS: CmdError = CmdError::fixed("ERR numkeys should be greater than 0");
    const TOO_MANY_KEYS: CmdError = CmdError::fixed("ERR Number of keys can't be greater than number of args");
    const NEGATIVE_LIMIT: CmdError = CmdError::fixed("ERR LIMIT can't be negative");
    let count = number::parse_int(args.next()?).filter(|count| *count > 0).ok_or(NO_KEYS)?;
    let count = usize::try_from(count).ok().filter(|count| *count <= args.remaining()).ok_or(TOO_MANY_KEYS)?;
    let keys = &args.rest()[..count];
    (0..count).try_for_each(|_| args.next().map(drop))?;
    let mut limit = 0;
    while !args.is_empty() {
        if !args.keyword("LIMIT") {
            return Err(CmdError::SYNTAX);
        }
        limit = number::parse_int(args.next()?).filter(|limit| *limit >= 0).ok_or(NEGATIVE_LIMIT)?;
    }
    let most = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let sets = sets(keys, |key| cx.collection::<Set>(key))?;
    let len = Combination::intersection(&sets, most, out.meter())?.len();
    out.len(len);
    Ok(())
}

/// An intersection looks up each member of the smallest set in all others.
fn steps_of_intersection(view: &View, db: u16, keys: &[&[u8]]) -> u64 {
    let smallest = keys.iter().map(|key| view.steps_of_value(db, key)).min();
    smallest.unwrap_or(0).saturating_mul(keys.len() as u64)
}

pub(super) fn sinter_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    steps_of_intersection(view, db, &args[1..])
}

pub(super) fn sinterstore_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    steps_of_intersection(view, db, &args[2..])
}

pub(super) fn sintercard_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let count = number::parse_int(args[1]).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    steps_of_intersection(view, db, &args[2..][..count.min(args.len() - 2)])
}
