//! Commands on elements that are anywhere in a list.

use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, Touch, WriteCx};
use crate::sequence::Text;
use crate::state::view::View;
use crate::types::list::commands::{list_event, steps_of};
use crate::types::list::{List, ListLimits, ListRef};

pub(super) fn llen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(cx.collection::<List>(args.next()?)?.map_or(0, ListRef::len));
    Ok(())
}

pub(super) fn lindex(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    // Redis parses the index only if the key exists.
    let Some(list) = cx.collection::<List>(args.next()?)? else {
        out.null();
        return Ok(());
    };
    match list.position(args.int()?).and_then(|position| list.get(position)) {
        Some(element) => element.reply(out),
        None => out.null(),
    }
    Ok(())
}

pub(super) fn lrange(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, first, last) = (args.next()?, args.int()?, args.int()?);
    let Some(list) = cx.collection::<List>(key)? else {
        out.array(0);
        return Ok(());
    };
    let positions = list.positions(first, last);
    out.array(positions.len());
    for element in list.range(positions) {
        element.reply(out);
        if out.is_muted() {
            break;
        }
    }
    Ok(())
}

pub(super) fn lrange_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let index = |at: usize| args.get(at).and_then(|index| parse_int(index)).unwrap_or(0);
    steps_of(view, db, args[1], |list| list.positions(index(2), index(3)))
}

pub(super) fn lset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let list = cx.collection::<List>(key)?.ok_or(CmdError::NO_SUCH_KEY)?;
    let position = list.position(args.int()?).filter(|position| *position < list.len());
    let position = position.ok_or(CmdError::fixed("ERR index out of range"))?;
    let element = args.next()?;
    let limits = ListLimits::new(cx.group());
    cx.edit(key, list_event("lset"), |list: &mut List| list.set(position, element, limits))?;
    cx.touch(key, || [Touch::Replace(position)]);
    out.ok();
    Ok(())
}

pub(super) fn ltrim(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, first, last) = (args.next()?, args.int()?, args.int()?);
    let limits = ListLimits::new(cx.group());
    // As in Redis, this counts as a change even if nothing goes.
    let removed = cx.edit(key, list_event("ltrim"), |list: &mut List| {
        let (kept, len) = (list.get_ref().positions(first, last), list.len());
        [kept.end..len, 0..kept.start].map(|positions| (list.take(positions.clone(), limits), positions))
    })?;
    for (elements, positions) in removed.into_iter().flatten() {
        cx.touch(key, || [Touch::removed(positions)]);
        cx.discard(elements);
    }
    out.ok();
    Ok(())
}

pub(super) fn linsert(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, side) = (args.next()?, args.next()?);
    let after = args::is(side, "AFTER");
    if !after && !args::is(side, "BEFORE") {
        return Err(CmdError::SYNTAX);
    }
    let (pivot, element) = (Text::new(args.next()?), args.next()?);
    let Some(list) = cx.collection::<List>(key)? else {
        out.int(0);
        return Ok(());
    };
    let found = search(list.range(..), pivot, out.meter()).next();
    out.meter().check()?;
    let Some(position) = found else {
        out.int(-1);
        return Ok(());
    };
    let limits = ListLimits::new(cx.group());
    let len = cx.edit(key, list_event("linsert"), |list: &mut List| {
        list.insert(position + usize::from(after), element, limits);
        list.len()
    })?;
    cx.touch(key, || [Touch::inserted(position + usize::from(after), 1)]);
    out.len(len.unwrap_or(0));
    Ok(())
}

/// The indexes at which an element is found, counted from where the search begins. Ends early if the meter is
/// exhausted.
fn search<'a>(
    elements: impl Iterator<Item = Text<'a>>,
    wanted: Text<'a>,
    meter: &mut Meter,
) -> impl Iterator<Item = usize> {
    // Only elements of the same size are compared.
    let size = wanted.size();
    let compared = move |element: &Text<'_>| if size > 64 && element.size() == size { size } else { 0 };
    let elements = elements.take_while(move |element| meter.allows(cost::SCAN + cost::bytes(compared(element))));
    elements.enumerate().filter(move |(_, element)| *element == wanted).map(|(index, _)| index)
}

pub(super) fn lrem(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, count, wanted) = (args.next()?, args.int()?, Text::new(args.next()?));
    let Some(list) = cx.collection::<List>(key)? else {
        out.int(0);
        return Ok(());
    };
    let most = if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
    let count_to_last = |(count, _), index| (count + 1, index + 1);
    let (removed, positions) = if count < 0 {
        let (removed, reach) = search(list.range(..).rev(), wanted, out.meter()).take(most).fold((0, 0), count_to_last);
        (removed, list.len() - reach..list.len())
    } else {
        let (removed, reach) = search(list.range(..), wanted, out.meter()).take(most).fold((0, 0), count_to_last);
        (removed, 0..reach)
    };
    out.meter().charge_each(positions.len(), 2 * cost::SCAN)?;
    if removed > 0 {
        if cx.has_sites() {
            // From the end, so that the earlier indexes stay.
            let found = list
                .range(positions.clone())
                .rev()
                .zip(positions.clone().rev())
                .filter(|(element, _)| *element == wanted);
            let touches: Vec<_> = found.map(|(_, index)| Touch::removed(index..index + 1)).collect();
            cx.touch(key, || touches);
        }
        let limits = ListLimits::new(cx.group());
        cx.edit(key, list_event("lrem"), |list: &mut List| list.remove_equal(positions, wanted, limits))?;
    }
    out.len(removed);
    Ok(())
}

/// The options of LPOS.
struct Search {
    /// Which match is the first one wanted; negative: from the end.
    rank: i64,
    /// Number of matches to return as an array; 0 for all.
    count: Option<usize>,
    /// Number of elements to compare.
    most: usize,
}

impl Search {
    fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        const LEAST: CmdError = CmdError::fixed(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        );
        const NO_RANK: CmdError = CmdError::fixed(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
             start from the end of the list",
        );
        const COUNT: CmdError = CmdError::fixed("ERR COUNT can't be negative");
        const MAXLEN: CmdError = CmdError::fixed("ERR MAXLEN can't be negative");
        let natural = |text, error| parse_int(text).and_then(|n| usize::try_from(n).ok()).ok_or(error);
        let mut search = Self { rank: 1, count: None, most: usize::MAX };
        while !args.is_empty() {
            if args.remaining() < 2 {
                return Err(CmdError::SYNTAX);
            } else if args.keyword("RANK") {
                search.rank = args.int_in(-i64::MAX, i64::MAX, LEAST)?;
                if search.rank == 0 {
                    return Err(NO_RANK);
                }
            } else if args.keyword("COUNT") {
                search.count = Some(natural(args.next()?, COUNT)?);
            } else if args.keyword("MAXLEN") {
                search.most = Some(natural(args.next()?, MAXLEN)?).filter(|most| *most > 0).unwrap_or(usize::MAX);
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(search)
    }

    /// The indexes of the wanted matches.
    fn run(&self, list: ListRef<'_>, wanted: Text<'_>, meter: &mut Meter) -> Vec<usize> {
        let skipped = usize::try_from(self.rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
        let wanted_count = self.count.map_or(1, |count| if count == 0 { usize::MAX } else { count });
        if self.rank > 0 {
            search(list.range(..).take(self.most), wanted, meter).skip(skipped).take(wanted_count).collect()
        } else {
            let found = search(list.range(..).rev().take(self.most), wanted, meter).skip(skipped).take(wanted_count);
            found.map(|index| list.len() - 1 - index).collect()
        }
    }
}

pub(super) fn lpos(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, wanted) = (args.next()?, Text::new(args.next()?));
    let search = Search::parse(args)?;
    let found = cx.collection::<List>(key)?.map(|list| search.run(list, wanted, out.meter())).unwrap_or_default();
    match (search.count, found.first()) {
        (Some(_), _) => {
            out.array(found.len());
            found.iter().for_each(|index| out.len(*index));
        }
        (None, Some(index)) => out.len(*index),
        (None, None) => out.null(),
    }
    Ok(())
}
