//! Commands on sets.

mod combine;
pub(crate) mod show;
mod table;

pub(crate) use self::table::COMMANDS;
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::commands::random::{self, Selectable};
use crate::commands::scan;
use crate::cx::{ReadCx, Touch, WriteCx};
use crate::effects::{Event, event};
use crate::types::set::{Member, Set, SetLimits, SetRef};
use crate::types::traits::ELEMENT;

const ADDED: Event = Event::new(event::SET, "sadd");
const REMOVED: Event = Event::new(event::SET, "srem");
const POPPED: Event = Event::new(event::SET, "spop");

fn sadd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let members = args.rest();
    cx.reserve(members.len() * ELEMENT)?;
    let new: Vec<&[u8]> = match cx.collection::<Set>(key)? {
        Some(set) => members.iter().copied().filter(|member| !set.contains(member)).collect(),
        None => members.to_vec(),
    };
    let limits = SetLimits::new(cx.group());
    let mut added = 0;
    if !new.is_empty() {
        added = cx.edit_or_create(key, ADDED, |set: &mut Set| {
            set.expect(members, &limits);
            new.iter().filter(|member| set.add(member, &limits)).count()
        })?;
    }
    // A member that exists is written again, so that it survives a concurrent removal.
    cx.touch_elements(key, members);
    out.len(added);
    Ok(())
}

fn srem(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let members = args.rest();
    let any = cx.collection::<Set>(key)?.is_some_and(|set| members.iter().any(|member| set.contains(member)));
    let removed = match any {
        true => cx.edit(key, REMOVED, |set: &mut Set| members.iter().filter(|member| set.remove(member)).count())?,
        false => None,
    };
    cx.touch_elements(key, if any { members } else { &[] });
    out.len(removed.unwrap_or(0));
    Ok(())
}

fn smove(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (from, to, member) = (args.next()?, args.next()?, args.next()?);
    // As in Redis, the type of the destination does not matter if there is no source.
    let Some(source) = cx.collection::<Set>(from)? else {
        out.int(0);
        return Ok(());
    };
    let known = cx.collection::<Set>(to)?.is_some_and(|set| set.contains(member));
    let found = source.contains(member);
    if found && from != to {
        let limits = SetLimits::new(cx.group());
        cx.edit(from, REMOVED, |set: &mut Set| set.remove(member))?;
        cx.touch_elements(from, &[member]);
        if !known {
            cx.edit_or_create(to, ADDED, |set: &mut Set| {
                set.expect(&[member], &limits);
                set.add(member, &limits)
            })?;
        }
        cx.touch_elements(to, &[member]);
    }
    out.int(i64::from(found));
    Ok(())
}

fn sismember(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, member) = (args.next()?, args.next()?);
    out.int(i64::from(cx.collection::<Set>(key)?.is_some_and(|set| set.contains(member))));
    Ok(())
}

fn smismember(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let set = cx.collection::<Set>(args.next()?)?;
    out.array(args.remaining());
    for member in args.rest() {
        out.int(i64::from(set.is_some_and(|set| set.contains(member))));
    }
    Ok(())
}

fn scard(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(cx.collection::<Set>(args.next()?)?.map_or(0, SetRef::len));
    Ok(())
}

fn smembers(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    put_all(cx.collection::<Set>(args.next()?)?, out);
    Ok(())
}

fn put_all(set: Option<SetRef<'_>>, out: &mut ReplyBuf) {
    out.set(set.map_or(0, SetRef::len));
    set.into_iter().flat_map(SetRef::iter).for_each(|member| out.bulk(&member));
}

fn spop(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let Some(count) = args.optional() else {
        return pop_one(cx, key, out);
    };
    args.end()?;
    let count = number::parse_int(count).and_then(|count| usize::try_from(count).ok()).ok_or(CmdError::NOT_POSITIVE)?;
    let (len, bytes) = cx.collection::<Set>(key)?.map_or((0, 0), |set| (set.len(), set.bytes()));
    if count >= len && len > 0 {
        cx.reserve_strings(len, bytes)?;
        put_all(cx.collection::<Set>(key)?, out);
        cx.notify(key, POPPED);
        cx.remove(key);
        cx.record(&[b"DEL", key]);
        return Ok(());
    }
    out.meter().charge_each(count.min(len), cost::CHANGE)?;
    let positions = random::positions(count, len, cx.rng());
    let popped = |set: SetRef<'_>| random::at(set.iter(), &positions).map(|member| member.len()).sum();
    let bytes = cx.collection::<Set>(key)?.map_or(0, popped);
    cx.reserve_strings(positions.len(), bytes)?;
    out.set(positions.len());
    if let Some(set) = cx.collection::<Set>(key)?.filter(|_| !out.is_muted()) {
        random::at(set.iter(), &positions).for_each(|member| out.bulk(&member));
    }
    if !positions.is_empty() {
        if let Some(set) = cx.collection::<Set>(key)?.filter(|_| cx.is_recording() || cx.has_sites()) {
            let members: Vec<_> = random::at(set.iter(), &positions).map(|member| member.to_vec()).collect();
            cx.record(&[b"SREM", key].into_iter().chain(members.iter().map(Vec::as_slice)).collect::<Vec<_>>());
            cx.touch(key, || members.into_iter().map(Touch::Element));
        }
        let removed = cx.edit(key, POPPED, |set: &mut Set| set.remove_at(&positions))?.unwrap_or_default();
        cx.discard_content(removed.len(), Box::new(removed));
    }
    Ok(())
}

fn pop_one(cx: &mut WriteCx<'_>, key: &[u8], out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(len) = cx.collection::<Set>(key)?.map(SetRef::len) else {
        out.null();
        return Ok(());
    };
    let position = cx.rng().below(len as u64) as u32;
    let member = cx.collection::<Set>(key)?.and_then(|set| set.nth(position as usize)).map(|member| member.to_vec());
    cx.reserve_reply(member.as_ref().map_or(0, Vec::len))?;
    cx.edit(key, POPPED, |set: &mut Set| set.remove_at(&[position]))?;
    cx.record(&[b"SREM", key, member.as_deref().unwrap_or_default()]);
    cx.touch(key, || member.as_deref().map(Touch::element));
    out.bulk_or_null(member.as_deref());
    Ok(())
}

impl<'a> Selectable<'a> for SetRef<'a> {
    type Element = Member<'a>;

    fn len(self) -> usize {
        SetRef::len(self)
    }

    fn nth(self, n: usize) -> Option<Member<'a>> {
        SetRef::nth(self, n)
    }

    fn iter(self) -> impl Iterator<Item = Member<'a>> {
        SetRef::iter(self)
    }
}

fn srandmember(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let mut rng = cx.rng();
    let Some(count) = args.optional() else {
        let member = cx.collection::<Set>(key)?.and_then(|set| random::one(set, &mut rng));
        out.bulk_or_null(member.as_deref());
        return Ok(());
    };
    args.end()?;
    let count = random::count(count)?;
    let Some(set) = cx.collection::<Set>(key)? else {
        out.array(0);
        return Ok(());
    };
    random::reply(set, count, &mut rng, out, false, |out, member| out.bulk(member))
}

fn sscan(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let from = scan::cursor(args.next()?)?;
    // Redis parses the options only if the key exists.
    let Some(set) = cx.collection::<Set>(key)? else {
        scan::head(out, 0, 0);
        return Ok(());
    };
    let options = scan::Options::parse(args, scan::Scanned::Set, cx.group().level)?;
    let mut found = Vec::new();
    options.charge(set.len(), out.meter())?;
    let next = set.scan(from, options.count, |member| {
        if options.matches(&member, out.meter()) {
            found.push(member);
        }
    });
    scan::head(out, next, found.len());
    found.iter().for_each(|member| out.bulk(member));
    Ok(())
}
