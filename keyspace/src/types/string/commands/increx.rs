//! INCREX: increments a number within bounds.
//!
//! Integers are calculated as [`LongDouble`], too: it holds any sum of two 64-bit integers exactly.

use std::cmp::Ordering;

use super::EXPIRE;
use super::options::{Unit, moment, unit_of};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::longdouble::LongDouble;
use crate::base::meter::Meter;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{Touch, Ttl, WriteCx};
use crate::effects::Event;

/// The arguments as they are written. Each may occur once.
#[derive(Default)]
struct Options<'a> {
    is_float: bool,
    by: Option<&'a [u8]>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturate: bool,
    expiry: Option<(Unit, &'a [u8])>,
    persist: bool,
    /// `ENX`: keeps an existing TTL.
    only_new: bool,
}

impl<'a> Options<'a> {
    fn parse(args: &mut Args<'a>) -> Result<Self, CmdError> {
        let mut options = Self::default();
        while let Some(word) = args.optional() {
            let switch = [
                ("saturate", &mut options.saturate),
                ("persist", &mut options.persist),
                ("enx", &mut options.only_new),
            ]
            .into_iter()
            .find(|(name, _)| is(word, name));
            let is_new = if let Some((_, switch)) = switch {
                !std::mem::replace(switch, true)
            } else if is(word, "byint") || is(word, "byfloat") {
                options.is_float = is(word, "byfloat");
                options.by.replace(args.next()?).is_none()
            } else if is(word, "lbound") {
                options.lower.replace(args.next()?).is_none()
            } else if is(word, "ubound") {
                options.upper.replace(args.next()?).is_none()
            } else {
                let unit = unit_of(word).ok_or(CmdError::SYNTAX)?;
                options.expiry.replace((unit, args.next()?)).is_none()
            };
            if !is_new || options.persist && (options.only_new || options.expiry.is_some()) {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(options)
    }

    /// Parses a number; `name` is what it stands for, for the error.
    fn number(&self, text: &[u8], name: &str, meter: &mut Meter) -> Result<LongDouble, CmdError> {
        let (number, kind) = if self.is_float {
            (LongDouble::parse_metered(text, meter), "a valid float")
        } else {
            (number::parse_int(text).map(LongDouble::from_int), "an integer or out of range")
        };
        number.ok_or_else(|| CmdError::new(format!("ERR {name} is not {kind}")))
    }

    fn reply(&self, number: LongDouble, out: &mut ReplyBuf) {
        match number.to_int() {
            Some(n) if !self.is_float => out.int(n),
            _ => out.number(&number.to_text()),
        }
    }
}

/// Returns an error unless the number is finite.
fn finite(number: LongDouble, name: &str) -> Result<LongDouble, CmdError> {
    if number.is_finite() { Ok(number) } else { Err(CmdError::new(format!("ERR {name} Infinity"))) }
}

pub(super) fn increx(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, now_ms) = (args.next()?, cx.now_ms());
    let options = Options::parse(args)?;
    let by = options.by.map_or(Ok(LongDouble::from_int(1)), |by| options.number(by, "Increment", out.meter()))?;
    let by = finite(by, "BYFLOAT increment cannot be")?;
    let (least, most) = if options.is_float {
        (-LongDouble::MAX, LongDouble::MAX)
    } else {
        (LongDouble::from_int(i64::MIN), LongDouble::from_int(i64::MAX))
    };
    let lower = options.lower.map_or(Ok(least), |text| options.number(text, "LBOUND", out.meter()))?;
    let upper = options.upper.map_or(Ok(most), |text| options.number(text, "UBOUND", out.meter()))?;
    if lower.compare(upper) == Ordering::Greater {
        return Err(CmdError::fixed("ERR LBOUND can't be greater than UBOUND"));
    }
    if options.only_new && options.expiry.is_none() {
        return Err(CmdError::fixed("ERR ENX flag requires an expiration"));
    }
    let end = options.expiry.map(|(unit, arg)| moment(arg, unit, now_ms, "increx")).transpose()?;

    let old = match cx.string(key)? {
        // A string in several pieces is too long for a number.
        Some(text) => options.number(text.flat().unwrap_or_default(), "value", out.meter())?,
        None => LongDouble::from_int(0),
    };
    let old = finite(old, "value cannot be")?;
    // Two finite numbers that have no finite sum have the same sign.
    let is_negative = by.compare(LongDouble::from_int(0)) == Ordering::Less;
    let beyond = if is_negative { -LongDouble::INFINITY } else { LongDouble::INFINITY };
    let sum = old.plus(by).unwrap_or(beyond);
    let new = if sum.compare(lower) == Ordering::Less {
        lower
    } else if sum.compare(upper) == Ordering::Greater {
        upper
    } else {
        sum
    };
    let is_outside = !sum.is_finite() || new.compare(sum) != Ordering::Equal;
    if is_outside && !options.saturate {
        out.array(2);
        options.reply(old, out);
        options.reply(LongDouble::from_int(0), out);
        return Ok(());
    }
    let applied = new.plus(-old).ok_or(CmdError::fixed("ERR applied increment would be Infinity"))?;
    if !options.is_float && applied.to_int().is_none() {
        return Err(CmdError::fixed("ERR applied increment would overflow"));
    }

    let had_end = cx.get(key).is_some_and(|item| item.expire_at().is_some());
    let ttl = match end {
        Some(end) if !(options.only_new && had_end) => Ttl::At(end),
        _ if options.persist => Ttl::Clear,
        _ => Ttl::Keep,
    };
    if matches!(ttl, Ttl::At(end) if end <= cx.cutoff_ms()) {
        cx.remove(key);
    } else {
        let text = new.to_text();
        if options.is_float {
            // A short number such as 1e4000 has thousands of digits.
            cx.reserve(text.len())?;
            cx.set_text(key, text.as_bytes(), ttl, Event::string("incrbyfloat"));
        } else {
            cx.set_string(key, text.as_bytes(), ttl, Event::string("incrby"));
        }
        cx.touch(key, || [Touch::Increment(Vec::new(), applied.to_int().filter(|_| !options.is_float))]);
        match ttl {
            Ttl::At(_) => cx.notify(key, EXPIRE),
            Ttl::Clear if had_end => cx.notify(key, Event::generic("persist")),
            _ => {}
        }
    }
    out.array(2);
    options.reply(new, out);
    options.reply(applied, out);
    Ok(())
}
