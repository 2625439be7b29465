//! The `BF` commands of RedisBloom 8.8, with its errors. Like there, they cause no events of their own.

use super::budget::Budget;
use super::value::{Bloom, Hashes, Header, Layer, NON_SCALING, USUAL};
use crate::base::args::{Args, is};
use crate::base::dialect::Dialect;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::number::{parse_double, parse_int};
use crate::base::reply::{Proto, ReplyBuf};
use crate::base::settings::{Setting, Settings};
use crate::commands::record::record_key;
use crate::cx::{NOT_FOR_SITES, ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Group, Handler, KeySpec, Meta, Work, acl, flag, key};
use crate::state::view::View;
use crate::types::traits::STEP_BYTES;
use crate::types::value::Variant;

type Done<T = ()> = Result<T, CmdError>;

const NOT_FOUND: CmdError = CmdError::fixed("ERR not found");
const BAD_DATA: CmdError = CmdError::fixed("ERR received bad data");
/// The most that `BF.SCANDUMP` returns at once.
const CHUNK_BYTES: usize = 16 << 20;

/// What a new filter is like.
#[derive(Clone, Copy, PartialEq)]
struct Options {
    error: f64,
    capacity: i64,
    expansion: i64,
    scales: bool,
}

impl Options {
    const DEFAULT: Self = Self { error: 0.01, capacity: 100, expansion: 2, scales: true };

    fn of_settings(settings: &Settings) -> Self {
        let expansion = settings.get(Setting::BfExpansionFactor);
        Self {
            error: f64::from_bits(settings.get(Setting::BfErrorRate).cast_unsigned()),
            capacity: settings.get(Setting::BfInitialSize),
            expansion,
            scales: expansion > 0,
        }
    }

    /// Returns the defaults for options that a write omits. For commands from Quorate's change log, they never depend
    /// on settings.
    fn defaults(cx: &WriteCx<'_>) -> Self {
        let has_settings = cx.group().level >= level::REVISED_DOCUMENTS && cx.dialect() != Some(Dialect::Quorate);
        if has_settings { Self::of_settings(cx.settings()) } else { Self::DEFAULT }
    }

    fn check(self) -> Result<Self, &'static str> {
        match self {
            _ if self.error <= 0.0 || self.error >= 1.0 => {
                Err("ERR error rate must be in the range (0.000000, 1.000000)")
            }
            _ if !(1..=1 << 30).contains(&self.capacity) => Err("ERR capacity must be in the range [1, 1073741824]"),
            _ if !(0..=32768).contains(&self.expansion) => Err("ERR expansion must be in the range [0, 32768]"),
            _ => Ok(self),
        }
    }

    fn with_reserve(self, args: &[&[u8]]) -> Result<Self, &'static str> {
        let mut options = Self { error: parse_double(args[2]).ok_or("ERR bad error rate")?, ..self }.check()?;
        options.capacity = parse_int(args[3]).ok_or("ERR bad capacity")?;
        options.scales &= !args[4..].iter().any(|arg| is(arg, "nonscaling"));

        if let Some(at) = args[4..].iter().position(|arg| is(arg, "expansion")) {
            options.expansion = parse_int(args.get(at + 5).ok_or("ERR no expansion")?).ok_or("ERR bad expansion")?;
            if !options.scales && options.expansion != 0 {
                return Err("Nonscaling filters cannot expand");
            }
        }
        options.check()
    }

    /// Takes the arguments up to ITEMS. `None` with NOCREATE.
    fn with_insert(self, args: &mut Args<'_>) -> Done<Option<Self>> {
        let (mut options, mut creates) = (self, true);
        while args.remaining() < 2 || !args.keyword("items") {
            let name = args.optional().filter(|_| !args.is_empty()).ok_or_else(|| CmdError::arity("bf.insert"))?;
            creates &= !is(name, "nocreate");
            let (changed, error) = match name {
                _ if is(name, "nocreate") => continue,
                _ if is(name, "nonscaling") => (Some(Self { scales: false, ..options }), ""),
                _ if is(name, "error") => {
                    (parse_double(args.next()?).map(|error| Self { error, ..options }), "Bad error rate")
                }
                _ if is(name, "capacity") => {
                    (args.int().ok().map(|capacity| Self { capacity, ..options }), "Bad capacity")
                }
                _ if is(name, "expansion") => {
                    (args.int().ok().map(|expansion| Self { expansion, ..options }), "Bad expansion")
                }
                _ => (None, "Unknown argument received"),
            };
            options = changed.and_then(|changed| changed.check().ok()).ok_or(CmdError::fixed(error))?;
        }
        Ok(creates.then_some(options))
    }

    /// The errors of all layers add up to the wanted one.
    fn header(self) -> Done<Header> {
        let (options, share) =
            if self.scales && self.expansion > 0 { (USUAL, 0.5) } else { (USUAL | NON_SCALING, 1.0) };
        let layer = Layer::new(self.capacity as u64, self.error.min(0.25) * share);
        let layers = vec![layer.ok_or(CmdError::fixed("ERR could not create filter"))?];
        Ok(Header { items: 0, options, expansion: self.expansion as u32, layers })
    }
}

/// The filter that a write finds.
fn writable<'a>(cx: &'a WriteCx<'_>, key: &[u8]) -> Done<Option<&'a Bloom>> {
    if cx.has_sites() { Err(NOT_FOR_SITES) } else { cx.collection::<Bloom>(key) }
}

/// A filter has at most the size of a string, so that DUMP and RESTORE can carry it.
fn reserve_bits(cx: &mut WriteCx<'_>, present: usize, added: usize, out: &mut ReplyBuf) -> Done {
    cx.check_length(present + added).map_err(|_| CmdError::fixed("ERR the filter would exceed proto-max-bulk-len"))?;
    out.meter().charge(cost::bytes(added))?;
    cx.reserve(added)
}

/// Whether the change log needs the header of a new filter, because its readers do not know the tenant's settings.
fn records_header(cx: &WriteCx<'_>) -> bool {
    cx.is_recording() && Options::defaults(cx) != Options::DEFAULT
}

fn create(cx: &mut WriteCx<'_>, key: &[u8], header: Header, out: &mut ReplyBuf) -> Done {
    reserve_bits(cx, 0, header.bytes(), out)?;
    if records_header(cx) {
        cx.record(&[b"BF.LOADCHUNK", key, b"1", &header.encode()]);
    }
    cx.set_value(key, Bloom::new(header, cx.group().revision), Ttl::Clear, Event::NONE);
    Ok(())
}

fn reserve(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    if args.remaining() > 6 {
        return Err(CmdError::arity("bf.reserve"));
    }
    let (key, options) = (args.next()?, Options::defaults(cx).with_reserve(args.all()).map_err(CmdError::fixed)?);
    if writable(cx, key)?.is_some() {
        return Err(CmdError::fixed("ERR item exists"));
    }
    create(cx, key, options.header()?, out).map(|()| out.ok())
}

/// Returns whether the item is new.
fn add_item(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    item: &[u8],
    budget: Option<&mut Budget>,
    out: &mut ReplyBuf,
) -> Done<bool> {
    let (filter, item) = (writable(cx, key)?.ok_or(NOT_FOUND)?, Hashes::of(item));
    let (header, revision) = (filter.header(), cx.group().revision);
    let is_known = match budget {
        Some(budget) => budget.test(filter, item, out.meter())?,
        None => filter.contains(item),
    };
    let new = match header.room() {
        _ if is_known => return Ok(false),
        0 if header.options & NON_SCALING != 0 => return Err(CmdError::fixed("ERR non scaling filter is full")),
        0 => Some(header.next_layer().ok_or(CmdError::fixed("ERR problem inserting into filter"))?),
        _ => None,
    };

    if let Some(layer) = new {
        reserve_bits(cx, header.bytes(), layer.bytes as usize, out)?;
    }
    cx.edit(key, Event::NONE, |filter: &mut Bloom| filter.add(item, new, revision)).map(|_| true)
}

/// Pays for new items before anything changes. Feature level 6 pays for the worst case, and so needs no budget.
fn pay_to_add(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    new: Option<&Header>,
    items: usize,
    out: &mut ReplyBuf,
) -> Done<Option<Budget>> {
    let header = new.or(writable(cx, key)?.map(Bloom::header)).ok_or(NOT_FOUND)?;
    if cx.group().level < level::REVISED_DOCUMENTS {
        let steps = header.steps_to_add(items as u64);
        out.meter().charge_each(steps as usize, cost::VISIT)?;
        return cx.reserve_work(steps, out.meter()).map(|()| None);
    }

    let mut budget = if cx.in_link() { Budget::of_link(items) } else { Budget::of_client(items) };
    budget.pay_to_add(header, out.meter())?;
    cx.reserve_work(budget.excess_steps(), out.meter())?;
    Ok(Some(budget))
}

/// Adds the remaining arguments, up to the first that fails.
fn add_items(
    cx: &mut WriteCx<'_>,
    args: &Args<'_>,
    options: Option<Options>,
    out: &mut ReplyBuf,
) -> Done<Vec<Done<bool>>> {
    let (line, mut results) = (args.all(), Vec::new());
    let new = match writable(cx, line[1])? {
        Some(_) => None,
        None => Some(options.ok_or(NOT_FOUND)?.header()?),
    };

    let mut budget = pay_to_add(cx, line[1], new.as_ref(), args.remaining(), out)?;
    let is_new = new.is_some();
    if let Some(header) = new {
        create(cx, line[1], header, out)?;
    }

    for (nth, item) in args.rest().iter().enumerate() {
        results.push(add_item(cx, line[1], item, budget.as_mut(), out));
        if results[nth].is_ok() {
            continue;
        }
        // A replica might have room for the rest.
        match nth {
            0 if is_new && cx.is_recording() => record_key(cx, line[1]),
            1.. if cx.is_recording() => cx.record(&line[..line.len() - args.remaining() + nth]),
            _ => {}
        }
        return Ok(results);
    }

    // The header has taken the place of the command.
    if is_new && records_header(cx) {
        cx.record(line);
    }
    Ok(results)
}

fn reply_each(results: Vec<Done<bool>>, out: &mut ReplyBuf) {
    for result in results {
        match result {
            Ok(is_new) => out.bool(is_new),
            Err(error) => out.fail(&error),
        }
    }
}

fn add(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    args.next()?;
    add_items(cx, args, Some(Options::defaults(cx)), out).map(|results| reply_each(results, out))
}

fn insert_with(cx: &mut WriteCx<'_>, args: &Args<'_>, options: Option<Options>, out: &mut ReplyBuf) -> Done {
    let results = add_items(cx, args, options, out)?;
    out.array(results.len());
    reply_each(results, out);
    Ok(())
}

fn madd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    args.next()?;
    insert_with(cx, args, Some(Options::defaults(cx)), out)
}

fn insert(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (_, options) = (args.next()?, Options::defaults(cx).with_insert(args)?);
    insert_with(cx, args, options, out)
}

/// A key of another type has no items.
fn exists(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    /// The limit of feature level 6. A filter whose header was made up can take a million for each item.
    const MAX_PROBES: usize = 1 << 24;
    let filter = cx.collection::<Bloom>(args.next()?).ok().flatten();
    if let Some(filter) = filter.filter(|_| cx.group().level >= level::REVISED_DOCUMENTS) {
        let mut budget = Budget::of_client(args.remaining());
        for item in args.rest() {
            let is_found = budget.test(filter, Hashes::of(item), out.meter())?;
            out.bool(is_found);
        }
        return Ok(());
    }

    let probes =
        Some(args.remaining() * filter.map_or(0, |filter| filter.header().probes())).filter(|all| *all <= MAX_PROBES);
    out.meter().charge_each(
        probes.ok_or(CmdError::fixed("ERR too many items for this filter; ask for fewer"))?,
        cost::VISIT,
    )?;

    args.rest().iter().for_each(|item| out.bool(filter.is_some_and(|filter| filter.contains(Hashes::of(item)))));
    Ok(())
}

fn mexists(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    out.array(args.remaining() - 1);
    exists(cx, args, out)
}

fn card(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    out.int(cx.collection::<Bloom>(args.next()?)?.map_or(0, |filter| filter.header().items.cast_signed()));
    Ok(())
}

fn info(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (key, wanted) = (args.next()?, args.optional());
    args.end().map_err(|_| CmdError::arity("bf.info"))?;
    let header = cx.collection::<Bloom>(key)?.ok_or(NOT_FOUND)?.header();
    let mut facts = vec![
        ("capacity", "Capacity", Some(header.layers.iter().map(|layer| layer.capacity).sum())),
        ("size", "Size", Some((header.overhead() + header.bytes()) as u64)),
        ("filters", "Number of filters", Some(header.layers.len() as u64)),
        ("items", "Number of items inserted", Some(header.items)),
        ("expansion", "Expansion rate", (header.options & NON_SCALING == 0).then_some(header.expansion.into())),
    ];
    facts.retain(|(name, ..)| wanted.is_none_or(|wanted| is(wanted, name)));
    facts.first().ok_or(CmdError::fixed("Invalid information value"))?;

    let has_labels = wanted.is_none() || out.proto() == Proto::Resp3;
    if has_labels {
        out.map(facts.len())
    } else {
        out.array(1)
    }
    for (_, label, number) in facts {
        if has_labels {
            out.simple(label);
        }
        if let Some(number) = number { out.int(number.cast_signed()) } else { out.null() }
    }
    Ok(())
}

fn debug(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let header = cx.collection::<Bloom>(args.next()?)?.ok_or(NOT_FOUND)?.header();
    out.array(1 + header.layers.len());
    out.bulk(format!("size:{}", header.items).as_bytes());
    for Layer { bytes, bits, items, error, hashes, capacity, .. } in &header.layers {
        let counts = format!("bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{items}");
        out.bulk(format!("{counts} ratio:{error:?}").as_bytes());
    }
    Ok(())
}

/// A cursor is the offset after a chunk, plus one for the header.
fn scandump(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let filter = cx.collection::<Bloom>(args.next()?)?.ok_or(NOT_FOUND)?;
    let cursor = args.int().map_err(|_| CmdError::fixed("Second argument must be numeric"))?;
    let start = (cursor as usize).wrapping_sub(1);

    out.array(2);
    if let Some((_, place)) = filter.header().placed().find(|(_, place)| place.contains(&start)) {
        let end = place.end.min(start + CHUNK_BYTES);
        out.len(end + 1);
        out.bulk_of(filter.bits(), start, end);
    } else {
        out.int((cursor == 0).into());
        out.bulk(&if cursor == 0 { filter.header().encode() } else { Vec::new() });
    }
    Ok(())
}

fn loadchunk(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let key = args.next()?;
    let (cursor, chunk) =
        (args.int().map_err(|_| CmdError::fixed("ERR Second argument must be numeric"))?, args.next()?);
    let header = match writable(cx, key)? {
        None if cursor == 1 => return create(cx, key, Header::decode(chunk).ok_or(BAD_DATA)?, out).map(|()| out.ok()),
        Some(_) if cursor < chunk.len().max(1) as i64 => return Err(BAD_DATA),
        filter => filter.ok_or(NOT_FOUND)?.header(),
    };

    let (start, revision) = ((cursor as usize - chunk.len()).wrapping_sub(1), cx.group().revision);
    let place = header.placed().find(|(_, place)| place.contains(&start));
    if place.ok_or(CmdError::fixed("ERR invalid offset - no link found"))?.1.end < start + chunk.len() {
        return Err(CmdError::fixed("ERR invalid chunk - Too big for current filter"));
    }
    cx.edit(key, Event::NONE, |filter: &mut Bloom| filter.0.bits.write(start, chunk, revision)).map(|_| out.ok())
}

fn header_of<'v>(view: &'v View, db: u16, key: &[u8]) -> Option<&'v Header> {
    view.value(db, key).and_then(Bloom::from_ref).map(Bloom::header)
}

fn steps_to_test(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    ((args.len() - 2) * header_of(view, db, args[1]).map_or(1, Header::probes)) as u64
}

fn steps_to_create(header: Option<Header>) -> u64 {
    header.map_or(0, |header| header.bytes() / STEP_BYTES) as u64
}

/// The steps for the items of a call, and for a filter or a layer that they may create.
fn steps_to_add(view: &View, db: u16, args: &[&[u8]], options: Option<Options>) -> u64 {
    let items = args.len() as u64 - 2;
    let steps = |header: &Header| {
        let next = (header.room() < items).then(|| header.next_layer()).flatten();
        header.steps_to_add(items) + next.map_or(0, |layer| layer.bytes / STEP_BYTES as u64)
    };

    header_of(view, db, args[1]).map_or_else(
        || {
            let new = options.and_then(|options| options.header().ok());
            new.as_ref().map_or(0, steps) + steps_to_create(new)
        },
        steps,
    )
}

const KEY: Arg = Arg::key("key", 0);
const ITEM: Arg = Arg::string("item");
const ITEMS: &[Arg] = &[KEY, ITEM.multiple()];
const EXPANSION: Arg = Arg::int("expansion").token("EXPANSION").optional();
const NONSCALING: Arg = Arg::word("nonscaling", "NONSCALING").optional();

const FACTS: Meta = Meta {
    since: "8.0.0",
    group: Group::Bloom,
    acl: acl::BLOOM,
    level: level::DOCUMENTS,
    flags: flag::FAST,
    keys: &[KeySpec::one(key::RO)],
    args: &[KEY],
    ..Meta::BASE
};
const INFO: Meta = Meta { args: &[KEY, Arg::string("fact").optional()], ..FACTS };
const EXISTS: Meta = Meta {
    complexity: "O(K) for each item, with the K hashes of all layers",
    work: Work::Of(steps_to_test),
    keys: &[KeySpec::one(key::RO | key::ACCESS)],
    args: &[KEY, ITEM],
    ..FACTS
};
const SCANDUMP: Meta =
    Meta { complexity: "O(N) for N bytes", work: Work::Values, flags: 0, args: &[KEY, Arg::int("cursor")], ..EXISTS };
const ADD: Meta = Meta {
    work: Work::Of(|view, db, args| steps_to_add(view, db, args, Some(Options::of_settings(view.settings())))),
    flags: flag::DENYOOM | flag::REPEATABLE,
    keys: &[KeySpec::one(key::RW | key::INSERT)],
    ..EXISTS
};
const INSERT: Meta = Meta {
    work: Work::Of(|view, db, args| {
        steps_to_add(
            view,
            db,
            args,
            Options::of_settings(view.settings()).with_insert(&mut Args::new(args, 2)).ok().flatten(),
        )
    }),
    args: &[
        KEY,
        Arg::int("capacity").token("CAPACITY").optional(),
        Arg::double("error").token("ERROR").optional(),
        EXPANSION,
        Arg::word("nocreate", "NOCREATE").optional(),
        NONSCALING,
        ITEM.token("ITEMS").multiple(),
    ],
    ..ADD
};
const RESERVE: Meta = Meta {
    complexity: "O(N) for N bytes",
    work: Work::Creates(|args| {
        steps_to_create(Options::DEFAULT.with_reserve(args).ok().and_then(|options| options.header().ok()))
    }),
    args: &[KEY, Arg::double("error"), Arg::int("capacity"), EXPANSION, NONSCALING],
    ..ADD
};
const LOADCHUNK: Meta = Meta {
    work: Work::Creates(|args| steps_to_create(Header::decode(args[3]))),
    args: &[KEY, Arg::int("cursor"), Arg::string("chunk")],
    ..RESERVE
};

const fn row(name: &'static str, arity: i32, handler: Handler, meta: Meta, summary: &'static str) -> Command<Handler> {
    Command { meta: Meta { name, arity, summary, ..meta }, handler, subcommands: &[] }
}

pub(crate) static COMMANDS: &[Command<Handler>] = &[
    row("bf.reserve", -4, Handler::Write(reserve), RESERVE, "Creates a filter for an error rate and a capacity."),
    row("bf.add", 3, Handler::Write(add), ADD, "Adds an item to a filter, and returns whether it is new."),
    row("bf.madd", -3, Handler::Write(madd), Meta { args: ITEMS, ..ADD }, "Adds several items to a filter."),
    row("bf.insert", -4, Handler::Write(insert), INSERT, "Adds items, with options for a new filter."),
    row("bf.exists", 3, Handler::Read(exists), EXISTS, "Returns whether a filter may have an item."),
    row("bf.mexists", -3, Handler::Read(mexists), Meta { args: ITEMS, ..EXISTS }, "Tests a filter for several items."),
    row("bf.card", 2, Handler::Read(card), FACTS, "Counts the items that were new to a filter."),
    row("bf.info", -2, Handler::Read(info), INFO, "Returns the capacity, the size and the counts of a filter."),
    row("bf.debug", 2, Handler::Read(debug), FACTS, "Describes the layers of a filter."),
    row("bf.scandump", 3, Handler::Read(scandump), SCANDUMP, "Returns a filter chunk by chunk."),
    row("bf.loadchunk", 4, Handler::Write(loadchunk), LOADCHUNK, "Loads a chunk that BF.SCANDUMP has returned."),
];
