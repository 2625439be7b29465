//! SCAN, and the options that it shares with HSCAN, SSCAN and ZSCAN.

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::glob;
use crate::base::level::{self, Level};
use crate::base::meter::{Meter, cost};
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::commands::generic::generic;
use crate::cx::ReadCx;
use crate::item::Item;
use crate::spec::{Arg, Command, Handler, Meta, Sharding, Work, flag};
use crate::state::flash::scan::key_of;
use crate::state::view::View;
use crate::trie::Keyed;

/// The COUNT of a scan without that option.
pub const DEFAULT_COUNT: usize = 10;

/// What a scan iterates over. It decides which options are valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scanned {
    Keys,
    Hash,
    Set,
    SortedSet,
}

/// The options of a scan.
pub(crate) struct Options<'a> {
    pattern: Option<&'a [u8]>,
    /// Approximate number of elements to visit.
    pub(crate) count: usize,
    type_name: Option<&'a [u8]>,
    /// NOVALUES or NOSCORES.
    pub(crate) only_names: bool,
}

impl<'a> Options<'a> {
    /// Parses all remaining arguments.
    pub(crate) fn parse(args: &mut Args<'a>, scanned: Scanned, level: Level) -> Result<Self, CmdError> {
        let mut options = Self { pattern: None, count: DEFAULT_COUNT, type_name: None, only_names: false };
        let only_names = match scanned {
            Scanned::Hash if level >= level::NEWER_OPTIONS => Some("NOVALUES"),
            Scanned::SortedSet if level >= level::NEWER_OPTIONS => Some("NOSCORES"),
            _ => None,
        };
        while !args.is_empty() {
            if args.keyword("COUNT") {
                let count = args.int()?;
                options.count = usize::try_from(count).ok().filter(|n| *n > 0).ok_or(CmdError::SYNTAX)?;
            } else if args.keyword("MATCH") {
                options.pattern = Some(args.next()?).filter(|pattern| !glob::is_all(pattern));
            } else if scanned == Scanned::Keys && args.keyword("TYPE") {
                options.type_name = Some(args.next()?);
            } else if only_names.is_some_and(|word| args.keyword(word)) {
                options.only_names = true;
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(options)
    }

    /// Charges a visit of as many elements as COUNT asks for, in a collection of this length.
    pub(crate) fn charge(&self, len: usize, meter: &mut Meter) -> Result<(), CmdError> {
        meter.charge_each(self.count.min(len), cost::VISIT)
    }

    /// Whether a key has the type and matches.
    pub(super) fn wants(&self, item: &Item, meter: &mut Meter) -> bool {
        self.type_name.is_none_or(|name| name.eq_ignore_ascii_case(item.type_name().as_bytes()))
            && self.matches(item.key(), meter)
    }

    /// Whether an element with this name matches.
    pub(crate) fn matches(&self, name: &[u8], meter: &mut Meter) -> bool {
        self.pattern.is_none_or(|pattern| meter.matches(pattern, name))
    }
}

/// Parses a cursor like C's `strtoul`, because clients send all kinds of cursors.
pub fn cursor(text: &[u8]) -> Result<u64, CmdError> {
    // A C string ends at the first zero byte.
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let (negative, digits) = match text {
        [] => return Ok(0),
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(CmdError::BAD_CURSOR);
    }
    let add = |value: u64, digit: &u8| value.checked_mul(10)?.checked_add(u64::from(digit - b'0'));
    let value = digits.iter().try_fold(0, add).ok_or(CmdError::BAD_CURSOR)?;
    Ok(if negative { value.wrapping_neg() } else { value })
}

/// Starts the reply of a scan; the elements follow.
pub(crate) fn head(out: &mut ReplyBuf, cursor: u64, elements: usize) {
    out.array(2);
    // Our cursors have at most 63 bits.
    let mut digits = [0; number::INT_LEN];
    out.bulk(number::write_int(cursor.cast_signed(), &mut digits));
    out.array(elements);
}

fn scan(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let from = cx.colocation().position_of(cursor(args.next()?)?);
    let options = Options::parse(args, Scanned::Keys, cx.group().level)?;
    options.charge(cx.len() as usize, out.meter())?;
    let mut found = Vec::new();
    let next = cx.scan_page(from, options.count, |item| {
        if options.wants(&item, out.meter()) {
            found.push(key_of(item));
        }
    });
    head(out, cx.colocation().cursor_at(next), found.len());
    found.iter().for_each(|key| out.bulk(key));
    Ok(())
}

fn steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let options = Options::parse(&mut Args::new(args, 2), Scanned::Keys, view.level());
    options.map_or(0, |options| options.count as u64).min(view.dbsize(db))
}

/// The steps of HSCAN, SSCAN and ZSCAN.
pub(crate) fn steps_of_elements(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let scanned = match args[0] {
        name if is(name, "hscan") => Scanned::Hash,
        name if is(name, "zscan") => Scanned::SortedSet,
        _ => Scanned::Set,
    };
    let options = Options::parse(&mut Args::new(args, 3), scanned, view.level());
    options.map_or(0, |options| options.count as u64).min(view.steps_of_value(db, args[1]))
}

/// The SCAN command.
pub static COMMANDS: &[Command<Handler>] = &[generic(
    "scan",
    -2,
    Handler::Read(scan),
    Meta {
        summary: "Iterates over the keys of the selected database.",
        since: "2.8.0",
        complexity: "O(1) for each call, O(N) for a complete iteration over N keys",
        work: Work::Of(steps),
        flags: flag::TOUCHES_ARBITRARY_KEYS,
        args: &[
            Arg::int("cursor"),
            Arg::pattern("pattern").token("MATCH").optional(),
            Arg::int("count").token("COUNT").optional(),
            Arg::string("type").token("TYPE").optional().since("6.0.0"),
        ],
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        history: &[("6.0.0", "Accepts `TYPE`.")],
        sharding: Sharding::Cursor,
        ..Meta::BASE
    },
)];
