//! Commands on the ends of lists. The blocking commands use [`pop`], [`pop_many`] and [`move_one`], too.

use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::cx::{Touch, WriteCx};
use crate::effects::Event;
use crate::state::view::View;
use crate::types::list::commands::{list_event, steps_of};
use crate::types::list::{End, List, ListLimits};

const fn pushed(end: End) -> Event {
    match end {
        End::Left => list_event("lpush"),
        End::Right => list_event("rpush"),
    }
}

const fn popped(end: End) -> Event {
    match end {
        End::Left => list_event("lpop"),
        End::Right => list_event("rpop"),
    }
}

/// The touch of a push of `count` elements, after which the list has `len`.
fn push_touch(end: End, count: usize, len: usize) -> Touch {
    Touch::inserted(if end == End::Left { 0 } else { len - count }, count)
}

/// The touch of a pop of `count` elements. See [`push_touch`].
fn pop_touch(end: End, count: usize, len: usize) -> Touch {
    Touch::removed(if end == End::Left { 0..count } else { len..len + count })
}

/// LPUSH and RPUSH; with `only_existing`, LPUSHX and RPUSHX.
pub(super) fn push(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    end: End,
    only_existing: bool,
) -> Result<(), CmdError> {
    let key = args.next()?;
    if only_existing && cx.collection::<List>(key)?.is_none() {
        out.int(0);
        return Ok(());
    }
    let limits = ListLimits::new(cx.group());
    let len = cx.edit_or_create(key, pushed(end), |list: &mut List| {
        list.push(end, args.rest(), limits);
        list.len()
    })?;
    cx.touch(key, || [push_touch(end, args.remaining(), len)]);
    out.len(len);
    Ok(())
}

/// Pops `count` elements of a list that has them, and writes an array.
fn take(cx: &mut WriteCx<'_>, key: &[u8], end: End, count: usize, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let limits = ListLimits::new(cx.group());
    let taken = cx.edit(key, popped(end), |list: &mut List| {
        (list.take(list.get_ref().positions_at(end, count), limits), list.len())
    })?;
    out.array(count);
    let Some((taken, len)) = taken else { return Ok(()) };
    cx.touch(key, || [pop_touch(end, count, len)]);
    if !out.is_muted() {
        match end {
            End::Left => taken.iter().for_each(|element| element.reply(out)),
            End::Right => taken.iter().rev().for_each(|element| element.reply(out)),
        }
    }
    cx.discard(taken);
    Ok(())
}

/// Charges the reply with `count` elements of an end, and returns how many there are. None if there is no list.
fn reserve(cx: &mut WriteCx<'_>, key: &[u8], end: End, count: usize) -> Result<Option<usize>, CmdError> {
    let Some(list) = cx.collection::<List>(key)? else { return Ok(None) };
    let positions = list.positions_at(end, count);
    let (count, bytes) = (positions.len(), list.bytes_of(positions));
    cx.reserve_strings(count, bytes)?;
    Ok(Some(count))
}

/// Pops an element and writes it. Returns false, and writes nothing, if there is no list.
pub(crate) fn pop(cx: &mut WriteCx<'_>, key: &[u8], end: End, out: &mut ReplyBuf) -> Result<bool, CmdError> {
    if reserve(cx, key, end, 1)?.is_none() {
        return Ok(false);
    }
    let limits = ListLimits::new(cx.group());
    let len = cx.edit(key, popped(end), |list: &mut List| {
        list.pop(end, limits, |element| element.reply(out));
        list.len()
    })?;
    cx.touch(key, || len.map(|len| pop_touch(end, 1, len)));
    Ok(true)
}

/// Pops up to `count` elements of the first list among these keys, and writes the key and an array. Returns false, and
/// writes nothing, if there is no list.
pub(crate) fn pop_many(
    cx: &mut WriteCx<'_>,
    keys: &[&[u8]],
    end: End,
    count: usize,
    out: &mut ReplyBuf,
) -> Result<bool, CmdError> {
    for key in keys {
        let Some(count) = reserve(cx, key, end, count)? else { continue };
        out.array(2);
        out.bulk(key);
        take(cx, key, end, count, out)?;
        return Ok(true);
    }
    Ok(false)
}

/// LPOP and RPOP.
pub(super) fn pop_command(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    end: End,
) -> Result<(), CmdError> {
    let key = args.next()?;
    let Some(count) = args.optional() else {
        if !pop(cx, key, end, out)? {
            out.null();
        }
        return Ok(());
    };
    if !args.is_empty() {
        return Err(CmdError::arity(popped(end).name));
    }
    let count = parse_int(count).and_then(|count| usize::try_from(count).ok()).ok_or(CmdError::NOT_POSITIVE)?;
    match reserve(cx, key, end, count)? {
        None => out.null_array(),
        Some(0) => out.array(0),
        Some(count) => take(cx, key, end, count, out)?,
    }
    Ok(())
}

pub(super) fn pop_steps(view: &View, db: u16, args: &[&[u8]], end: End) -> u64 {
    let count = args.get(2).and_then(|count| parse_int(count)).unwrap_or(1);
    steps_of(view, db, args[1], |list| list.positions_at(end, usize::try_from(count).unwrap_or(0)))
}

/// Takes LEFT or RIGHT.
pub(crate) fn end_of(args: &mut Args<'_>) -> Result<End, CmdError> {
    match args.next()? {
        word if args::is(word, "LEFT") => Ok(End::Left),
        word if args::is(word, "RIGHT") => Ok(End::Right),
        _ => Err(CmdError::SYNTAX),
    }
}

/// The arguments of LMPOP from the number of keys on: keys, end and count.
pub(crate) fn pop_many_args<'a>(args: &mut Args<'a>) -> Result<(&'a [&'a [u8]], End, usize), CmdError> {
    const NO_KEYS: CmdError = CmdError::fixed("ERR numkeys should be greater than 0");
    const NO_COUNT: CmdError = CmdError::fixed("ERR count should be greater than 0");
    let positive = |text| parse_int(text).filter(|n| *n > 0).map(|n| usize::try_from(n).unwrap_or(usize::MAX));
    let keys = positive(args.next()?).ok_or(NO_KEYS)?;
    let keys = args.rest().get(..keys).ok_or(CmdError::SYNTAX)?;
    keys.iter().try_for_each(|_| args.next().map(|_| ()))?;
    let end = end_of(args)?;
    let mut count = None;
    while !args.is_empty() {
        if count.is_some() || args.remaining() < 2 || !args.keyword("COUNT") {
            return Err(CmdError::SYNTAX);
        }
        count = Some(positive(args.next()?).ok_or(NO_COUNT)?);
    }
    Ok((keys, end, count.unwrap_or(1)))
}

pub(super) fn lmpop(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (keys, end, count) = pop_many_args(args)?;
    if !pop_many(cx, keys, end, count, out)? {
        out.null_array();
    }
    Ok(())
}

/// The work to pop up to `count` elements of the first list among these keys.
pub(crate) fn pop_many_steps(view: &View, db: u16, keys: &[&[u8]], end: End, count: usize) -> u64 {
    let first = keys.iter().find(|key| view.value(db, key).is_some());
    keys.len() as u64 + first.map_or(0, |key| steps_of(view, db, key, |list| list.positions_at(end, count)))
}

pub(crate) fn lmpop_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let Ok((keys, end, count)) = pop_many_args(&mut Args::new(args, 1)) else { return 0 };
    pop_many_steps(view, db, keys, end, count)
}

/// Moves an element and writes it. Returns false, and writes nothing, if there is no source.
pub(crate) fn move_one(
    cx: &mut WriteCx<'_>,
    [source, destination]: [&[u8]; 2],
    [from, to]: [End; 2],
    out: &mut ReplyBuf,
) -> Result<bool, CmdError> {
    let Some(list) = cx.collection::<List>(source)? else { return Ok(false) };
    let len = list.len();
    let element =
        list.get(if from == End::Left { 0 } else { len - 1 }).map(|element| element.to_vec()).unwrap_or_default();
    let destination_len = cx.collection::<List>(destination)?.map_or(0, |list| list.len());
    cx.reserve_reply(element.len())?;
    let limits = ListLimits::new(cx.group());
    if source == destination {
        cx.edit(source, pushed(to), |list: &mut List| list.rotate(from, to))?;
        cx.touch(source, || [pop_touch(from, 1, len - 1), push_touch(to, 1, len)]);
        cx.notify(source, popped(from));
    } else {
        cx.edit_or_create(destination, pushed(to), |list: &mut List| list.push(to, &[&element], limits))?;
        cx.touch(destination, || [push_touch(to, 1, destination_len + 1)]);
        cx.edit(source, popped(from), |list: &mut List| list.pop(from, limits, |_| ()))?;
        cx.touch(source, || [pop_touch(from, 1, len - 1)]);
    }
    out.bulk(&element);
    Ok(true)
}

/// The work of a command that moves an element. A command without a direction moves the last element.
pub(crate) fn move_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let end = if args.get(3).is_some_and(|word| args::is(word, "LEFT")) { End::Left } else { End::Right };
    steps_of(view, db, args[1], |list| list.positions_at(end, 1))
}

pub(super) fn lmove(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let keys = [args.next()?, args.next()?];
    let ends = [end_of(args)?, end_of(args)?];
    if !move_one(cx, keys, ends, out)? {
        out.null();
    }
    Ok(())
}

pub(super) fn rpoplpush(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if !move_one(cx, [args.next()?, args.next()?], [End::Right, End::Left], out)? {
        out.null();
    }
    Ok(())
}
