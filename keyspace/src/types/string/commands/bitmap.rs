//! Commands on the bits of strings. Bit 0 is the highest bit of the first byte.

use super::bitfield::{CHANGED, bit_offset, bitfield, bitfield_keys, bitfield_ro};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::{Meter, cost};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Group, Handler, KeySpec, Meta, Record, Work, acl, flag, key};
use crate::types::string::Str;

const NOT_A_BIT: CmdError = CmdError::fixed("ERR bit is not an integer or out of range");

fn bit_at(string: Str<'_>, offset: usize) -> u8 {
    string.byte(offset >> 3).map_or(0, |byte| byte >> (7 - (offset & 7)) & 1)
}

fn getbit(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let offset = bit_offset(args.next()?, 0, cx.settings().limit(Setting::ProtoMaxBulkLen))?;
    out.int(bit_at(cx.string(key)?.unwrap_or_default(), offset).into());
    Ok(())
}

fn setbit(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let offset = bit_offset(args.next()?, 0, cx.longest_string())?;
    let bit = match args.next()? {
        b"0" => 0,
        b"1" => 1,
        _ => return Err(NOT_A_BIT),
    };
    let old = cx.string(key)?.unwrap_or_default();
    let was = bit_at(old, offset);
    out.int(was.into());
    // Unchanged values must not make transactions of watchers fail.
    if old.len() > offset >> 3 && was == bit {
        return Ok(());
    }
    let (at, place) = (offset >> 3, 7 - (offset & 7));
    let byte = old.byte(at).unwrap_or(0) & !(1 << place) | bit << place;
    let length = old.len();
    cx.reserve_write(length, at + 1, 1, 1)?;
    cx.write_string(key, at, &[byte], CHANGED);
    Ok(())
}

/// A range of bits; the end is excluded.
struct Span {
    from: usize,
    to: usize,
}

impl Span {
    /// Negative offsets count from the end. The range is clipped to the string; `None` if nothing remains.
    fn of(start: i64, end: i64, length: usize, in_bits: bool) -> Option<Self> {
        let unit = if in_bits { 1 } else { 8 };
        let total = (length * 8 / unit) as i64;
        let from_end = |n: i64| if n < 0 { n.saturating_add(total).max(0) } else { n };
        let (start, end) = (from_end(start), from_end(end).min(total - 1));
        (start <= end).then(|| Self { from: start as usize * unit, to: (end as usize + 1) * unit })
    }

    /// The bytes of the range in pieces, each with its position in the string.
    fn pieces<'a>(&self, string: Str<'a>) -> impl Iterator<Item = (usize, &'a [u8])> {
        let first = self.from >> 3;
        string.pieces(first, self.to.div_ceil(8)).scan(first, |at, piece| {
            let began = *at;
            *at += piece.len();
            Some((began, piece))
        })
    }

    /// Mask of the bits in that byte that belong to the range.
    fn mask(&self, at: usize) -> u8 {
        let front = if at == self.from >> 3 { 0xff >> (self.from & 7) } else { 0xff };
        let back = if at == self.to >> 3 { 0xff >> (self.to & 7) } else { 0 };
        front & !back
    }
}

impl Span {
    fn ones(&self, string: Str<'_>) -> usize {
        // Count whole bytes first, eight at a time, and then subtract the bits outside the range.
        let all: usize = self.pieces(string).map(|(_, piece)| ones(piece)).sum();
        let (first, last) = (self.from >> 3, (self.to - 1) >> 3);
        let outside = |at: usize| (string.byte(at).unwrap_or(0) & !self.mask(at)).count_ones() as usize;
        all - outside(first) - if last > first { outside(last) } else { 0 }
    }

    /// The first set, or clear, bit of the range.
    fn first(&self, string: Str<'_>, set: bool, meter: &mut Meter) -> Option<usize> {
        let wanted = |byte: u8, mask: u8| if set { byte & mask } else { !byte & mask };
        let none = if set { 0 } else { 0xff };
        // Small blocks, so that an early find costs little.
        const BLOCK: usize = 512;
        let blocks = self.pieces(string).flat_map(|(began, piece)| (began..).step_by(BLOCK).zip(piece.chunks(BLOCK)));
        blocks.take_while(|(_, block)| meter.allows(4 * cost::bytes(block.len()))).find_map(|(began, piece)| {
            let candidates = piece.iter().enumerate().filter(|(_, byte)| **byte != none);
            candidates
                .map(|(at, byte)| (began + at, wanted(*byte, self.mask(began + at))))
                .find_map(|(at, bits)| (bits != 0).then(|| at * 8 + bits.leading_zeros() as usize))
        })
    }
}

fn in_bits(args: &mut Args<'_>) -> Result<bool, CmdError> {
    match args.optional() {
        None => Ok(false),
        Some(word) if is(word, "bit") => Ok(true),
        Some(word) if is(word, "byte") => Ok(false),
        Some(_) => Err(CmdError::SYNTAX),
    }
}

fn ones(bytes: &[u8]) -> usize {
    let (words, rest) = bytes.as_chunks::<8>();
    let whole: usize = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize).sum();
    whole + rest.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
}

fn bitcount(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(string) = cx.string(args.next()?)? else {
        out.int(0);
        return Ok(());
    };
    if args.is_empty() {
        out.meter().charge(2 * cost::bytes(string.len()))?;
        out.len(string.pieces(0, string.len()).map(ones).sum());
        return Ok(());
    }
    if args.remaining() == 1 || args.remaining() > 3 {
        return Err(CmdError::SYNTAX);
    }
    let (start, end) = (args.int()?, args.int()?);
    if start < 0 && end < 0 && start > end {
        out.int(0);
        return Ok(());
    }
    let in_bits = in_bits(args)?;
    let Some(span) = Span::of(start, end, string.len(), in_bits) else {
        out.int(0);
        return Ok(());
    };
    out.meter().charge(2 * cost::bytes((span.to - span.from) / 8))?;
    out.len(span.ones(string));
    Ok(())
}

fn bitpos(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let bit = args.int()?;
    if bit != 0 && bit != 1 {
        return Err(CmdError::fixed("ERR The bit argument must be 1 or 0."));
    }
    let Some(string) = cx.string(key)? else {
        out.int(if bit == 1 { -1 } else { 0 });
        return Ok(());
    };
    if args.remaining() > 3 {
        return Err(CmdError::SYNTAX);
    }
    let start = if args.is_empty() { 0 } else { args.int()? };
    let end_given = !args.is_empty();
    let end = args.optional();
    // Redis validates the unit before the end.
    let in_bits = in_bits(args)?;
    let end = match end {
        Some(arg) => crate::base::number::parse_int(arg).ok_or(CmdError::NOT_INTEGER)?,
        None => -1,
    };
    let Some(span) = Span::of(start, end, string.len(), in_bits) else {
        out.int(-1);
        return Ok(());
    };
    let first = span.first(string, bit == 1, out.meter());
    out.int(match first {
        Some(at) => at as i64,
        // Without an explicit end, the string counts as followed by zeros.
        None if bit == 0 && !end_given => span.to as i64,
        None => -1,
    });
    Ok(())
}

fn bitop(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let name = args.next()?;
    let combine: fn(u8, u8) -> u8 = match name {
        name if is(name, "and") => |a, b| a & b,
        name if is(name, "or") => |a, b| a | b,
        name if is(name, "xor") || is(name, "not") => |a, b| a ^ b,
        _ if cx.group().level < level::COLLECTIONS => return Err(CmdError::SYNTAX),
        name if is(name, "one") => |a, b| a ^ b,
        name if ["diff", "diff1", "andor"].iter().any(|word| is(name, word)) => |a, b| a | b,
        _ => return Err(CmdError::SYNTAX),
    };
    // These operations unite all sources but the first, and combine that one with the union.
    let with_first: Option<fn(u8, u8) -> u8> = match name {
        name if is(name, "diff") => Some(|union, first| first & !union),
        name if is(name, "diff1") => Some(|union, first| union & !first),
        name if is(name, "andor") => Some(|union, first| union & first),
        _ => None,
    };
    let target = args.next()?;
    let (not, one) = (is(name, "not"), is(name, "one"));
    if not && args.remaining() != 1 {
        return Err(CmdError::fixed("ERR BITOP NOT must be called with a single source key."));
    }
    if with_first.is_some() && args.remaining() < 2 {
        let name = CmdError::shown(name).to_uppercase();
        return Err(CmdError::new(format!("ERR BITOP {name} must be called with at least two source keys.")));
    }
    let keys = args.rest();
    let (mut length, mut read) = (0, 0_usize);
    for key in keys {
        let source = cx.string(key)?.map_or(0, Str::len);
        (length, read) = (length.max(source), read.saturating_add(source));
    }
    // Each source is combined with every byte of the result.
    out.meter().charge_each(keys.len() + 1, 8 * cost::bytes(length))?;
    let several_length = if one { length } else { 0 };
    cx.reserve_result(length.saturating_add(several_length), read)?;
    let mut sources =
        keys.iter().map(|key| cx.string(key).map(Option::unwrap_or_default)).collect::<Result<Vec<_>, _>>()?;
    if with_first.is_some() {
        sources.rotate_left(1);
    }
    let mut result = vec![0; length];
    // The bits that more than one source has.
    let mut several = vec![0; several_length];
    for (nth, source) in sources.iter().enumerate() {
        let combine: fn(u8, u8) -> u8 = match with_first {
            _ if nth == 0 => |_, b| b,
            Some(with_first) if nth == sources.len() - 1 => with_first,
            _ => combine,
        };
        let mut rest = result.as_mut_slice();
        for piece in source.pieces(0, length) {
            if one {
                let seen = several[length - rest.len()..].iter_mut().zip(&*rest);
                seen.zip(piece).for_each(|((several, byte), other)| *several |= byte & other);
            }
            let (here, behind) = rest.split_at_mut(piece.len());
            here.iter_mut().zip(piece).for_each(|(byte, other)| *byte = combine(*byte, *other));
            rest = behind;
        }
        // Shorter sources are extended with zero bytes.
        rest.iter_mut().for_each(|byte| *byte = combine(*byte, 0));
    }
    result.iter_mut().zip(&several).for_each(|(byte, several)| *byte &= !several);
    if not {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    if result.is_empty() {
        cx.remove(target);
    } else {
        cx.set_grown(target, result, Ttl::Clear, Event::string("set"));
    }
    out.len(length);
    Ok(())
}

const KEY: Arg = Arg::key("key", 0);

const fn bitmap(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::Bitmap, acl: acl::BITMAP, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The bitmap commands.
pub static COMMANDS: &[Command<Handler>] = &[
    bitmap(
        "bitcount",
        -2,
        Handler::Read(bitcount),
        Meta {
            summary: "Counts the set bits in a string or in a range of it.",
            since: "2.6.0",
            complexity: "O(N) for a range of N bytes",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                Arg::block(
                    "range",
                    &[
                        Arg::int("start"),
                        Arg::int("end"),
                        Arg::one_of("unit", &[Arg::word("byte", "BYTE"), Arg::word("bit", "BIT")])
                            .optional()
                            .since("7.0.0"),
                    ],
                )
                .optional(),
            ],
            history: &[("7.0.0", "Accepts the unit of the range: `BYTE` or `BIT`.")],
            ..Meta::BASE
        },
    ),
    bitmap(
        "bitfield",
        -2,
        Handler::Write(bitfield),
        Meta {
            summary: "Reads and writes integers of any width at any bit offset of a string.",
            since: "3.2.0",
            complexity: "O(1) for each operation",
            work: Work::Grows,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE | key::ACCESS | key::VARIABLE_FLAGS)],
            find_keys: Some(bitfield_keys),
            args: &[
                KEY,
                Arg::one_of(
                    "operation",
                    &[
                        Arg::block("get-block", &[Arg::string("encoding"), Arg::int("offset")]).token("GET"),
                        Arg::block(
                            "write",
                            &[
                                Arg::one_of(
                                    "overflow-block",
                                    &[Arg::word("wrap", "WRAP"), Arg::word("sat", "SAT"), Arg::word("fail", "FAIL")],
                                )
                                .token("OVERFLOW")
                                .optional(),
                                Arg::one_of(
                                    "write-operation",
                                    &[
                                        Arg::block(
                                            "set-block",
                                            &[Arg::string("encoding"), Arg::int("offset"), Arg::int("value")],
                                        )
                                        .token("SET"),
                                        Arg::block(
                                            "incrby-block",
                                            &[Arg::string("encoding"), Arg::int("offset"), Arg::int("increment")],
                                        )
                                        .token("INCRBY"),
                                    ],
                                ),
                            ],
                        ),
                    ],
                )
                .optional()
                .multiple(),
            ],
            ..Meta::BASE
        },
    ),
    bitmap(
        "bitfield_ro",
        -2,
        Handler::Read(bitfield_ro),
        Meta {
            summary: "Reads integers of any width at any bit offset of a string.",
            since: "6.0.0",
            complexity: "O(1) for each operation",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                Arg::block("get-block", &[Arg::string("encoding"), Arg::int("offset")])
                    .token("GET")
                    .optional()
                    .multiple_token(),
            ],
            ..Meta::BASE
        },
    ),
    bitmap(
        "bitop",
        -4,
        Handler::Write(bitop),
        Meta {
            summary: "Applies a bitwise operation to strings and stores the result.",
            since: "2.6.0",
            complexity: "O(N) for strings of up to N bytes",
            work: Work::Values,
            flags: flag::DENYOOM,
            keys: &[KeySpec::at(2, key::OW | key::UPDATE), KeySpec::range(3, -1, 1, key::RO | key::ACCESS)],
            history: &[("8.2.0", "Accepts `DIFF`, `DIFF1`, `ANDOR` and `ONE`.")],
            args: &[
                Arg::one_of(
                    "operation",
                    &[
                        Arg::word("and", "AND"),
                        Arg::word("or", "OR"),
                        Arg::word("xor", "XOR"),
                        Arg::word("not", "NOT"),
                        Arg::word("diff", "DIFF").since("8.2.0"),
                        Arg::word("diff1", "DIFF1").since("8.2.0"),
                        Arg::word("andor", "ANDOR").since("8.2.0"),
                        Arg::word("one", "ONE").since("8.2.0"),
                    ],
                ),
                Arg::key("destkey", 0),
                Arg::key("key", 1).multiple(),
            ],
            record: Record::RepeatableIf(|line| ["and", "or", "xor", "not"].iter().any(|name| is(line[1], name))),
            ..Meta::BASE
        },
    ),
    bitmap(
        "bitpos",
        -3,
        Handler::Read(bitpos),
        Meta {
            summary: "Finds the first set or clear bit in a string or in a range of it.",
            since: "2.8.7",
            complexity: "O(N) for a range of N bytes",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                Arg::int("bit"),
                Arg::block(
                    "range",
                    &[
                        Arg::int("start"),
                        Arg::block(
                            "end-unit-block",
                            &[
                                Arg::int("end"),
                                Arg::one_of("unit", &[Arg::word("byte", "BYTE"), Arg::word("bit", "BIT")])
                                    .optional()
                                    .since("7.0.0"),
                            ],
                        )
                        .optional(),
                    ],
                )
                .optional(),
            ],
            history: &[("7.0.0", "Accepts the unit of the range: `BYTE` or `BIT`.")],
            ..Meta::BASE
        },
    ),
    bitmap(
        "getbit",
        3,
        Handler::Read(getbit),
        Meta {
            summary: "Returns the bit at an offset of a string.",
            since: "2.2.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, Arg::int("offset")],
            ..Meta::BASE
        },
    ),
    bitmap(
        "setbit",
        4,
        Handler::Write(setbit),
        Meta {
            summary: "Sets or clears the bit at an offset of a string and returns its previous value.",
            since: "2.2.0",
            work: Work::Grows,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::int("offset"), Arg::int("value")],
            ..Meta::BASE
        },
    ),
];
