//! INCR and similar commands: numbers stored as decimal text.

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::longdouble::LongDouble;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{Touch, Ttl, WriteCx};
use crate::effects::Event;

fn add(cx: &mut WriteCx<'_>, key: &[u8], by: i64, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let old = match cx.string(key)? {
        // A string in several pieces is too long for a number.
        Some(text) => text.flat().and_then(number::parse_int).ok_or(CmdError::NOT_INTEGER)?,
        None => 0,
    };
    let new = old.checked_add(by).ok_or(CmdError::OVERFLOW)?;
    let mut digits = [0; number::INT_LEN];
    cx.set_string(key, number::write_int(new, &mut digits), Ttl::Keep, Event::string("incrby"));
    cx.touch(key, || [Touch::Increment(Vec::new(), Some(by))]);
    out.int(new);
    Ok(())
}

pub(super) fn incr(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    add(cx, args.next()?, 1, out)
}

pub(super) fn decr(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    add(cx, args.next()?, -1, out)
}

pub(super) fn incrby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, by) = (args.next()?, args.int()?);
    add(cx, key, by, out)
}

pub(super) fn decrby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, by) = (args.next()?, args.int()?);
    let by = by.checked_neg().ok_or(CmdError::fixed("ERR decrement would overflow"))?;
    add(cx, key, by, out)
}

pub(super) fn incrbyfloat(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, by) = (args.next()?, args.next()?);
    let old = match cx.string(key)? {
        Some(text) => {
            text.flat().and_then(|text| LongDouble::parse_metered(text, out.meter())).ok_or(CmdError::NOT_FLOAT)?
        }
        None => LongDouble::from_int(0),
    };
    let by = LongDouble::parse_metered(by, out.meter()).ok_or(CmdError::NOT_FLOAT)?;
    let sum = old.plus(by).ok_or(CmdError::NAN_OR_INF)?;
    let text = sum.to_text();
    // A short number such as 1e4000 has thousands of digits.
    cx.reserve(text.len())?;
    cx.set_text(key, text.as_bytes(), Ttl::Keep, Event::string("incrbyfloat"));
    cx.touch(key, || [Touch::Increment(Vec::new(), None)]);
    out.bulk(text.as_bytes());
    Ok(())
}
