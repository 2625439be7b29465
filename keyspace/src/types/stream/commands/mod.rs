//! Commands on streams. This file has those on entries; the others are in files of their own.

mod changes;
pub(crate) mod events;
mod groups;
mod info;
pub(crate) mod merge;
mod pending;
pub(crate) mod read;
mod release;
pub(crate) mod sites;
mod table;

use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::level::{self, Level};
use crate::base::meter::{Meter, cost};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Settings;
use crate::cx::{ReadCx, TOO_LARGE_FOR_SITES, Touch, WriteCx};
use crate::effects::Event;
use crate::item::Item;
use crate::state::sites::shadow::ELEMENT_BYTES;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::id::Id;
use crate::types::stream::records::{Record, put_string, strings};
use crate::types::stream::trim::{About, Node, References, Threshold, Trim, Trimmed};
use crate::types::value::Variant;

pub use self::table::COMMANDS;

/// The stream at a key, to estimate the work on it.
fn stream_at<'a>(view: &'a View, db: u16, key: &[u8]) -> Option<&'a Stream> {
    view.value(db, key).and_then(Stream::from_ref)
}

/// Like [`WriteCx::edit`], for a change of the consumer groups or the counters. As in Redis, WATCH ignores it.
fn edit_unwatched<R>(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    event: Event,
    edit: impl FnOnce(&mut Stream) -> R,
) -> Result<Option<R>, CmdError> {
    let (before, after, level) = (cx.get(key).map_or(0, Item::revision), cx.group().revision, cx.group().level);
    cx.touch(key, || [Touch::LastId]);
    cx.edit(key, event, |stream: &mut Stream| {
        stream.upgrade(level);
        stream.ignore_change(before, after);
        edit(stream)
    })
}

/// Writes an id.
fn put_id(out: &mut ReplyBuf, id: Id) {
    id.with_text(|text| out.bulk(text));
}

/// Writes an entry: its id, and its field names and values in turn.
fn put_entry(out: &mut ReplyBuf, entry: Record<'_>) {
    out.array(2);
    put_id_and_fields(out, entry);
}

fn put_id_and_fields(out: &mut ReplyBuf, entry: Record<'_>) {
    put_id(out, entry.key.id);
    out.array(2 * strings(entry.names).count());
    for (name, value) in strings(entry.names).zip(strings(entry.values)) {
        out.bulk(name);
        out.bulk(value);
    }
}

fn put_entries<'a>(out: &mut ReplyBuf, entries: impl ExactSizeIterator<Item = Record<'a>>) {
    out.array(entries.len());
    for entry in entries {
        if out.is_muted() {
            break;
        }
        put_entry(out, entry);
    }
}

/// Where XADD takes the id from.
#[derive(Clone, Copy)]
enum NewId {
    /// `*`: the time.
    Auto,
    /// Milliseconds, and a sequence number unless it was `*`.
    Given(u64, Option<u64>),
}

impl NewId {
    /// The id of an entry after the last one. No other site generates the ids of this `site`.
    fn choose(self, last: Id, now_ms: u64, site: Option<u16>) -> Result<Id, CmdError> {
        const EXHAUSTED: CmdError =
            CmdError::fixed("ERR The stream has exhausted the last possible ID, unable to add more items");
        const TOO_LOW: CmdError =
            CmdError::fixed("ERR The ID specified in XADD is equal or smaller than the target stream top item");
        let next = last.next().ok_or(EXHAUSTED)?;
        let id = match self {
            Self::Auto => next.max(Id { ms: now_ms, seq: 0 }),
            Self::Given(ms, Some(seq)) => Id { ms, seq },
            Self::Given(ms, None) if ms == last.ms => Id { ms, seq: last.seq.checked_add(1).ok_or(TOO_LOW)? },
            Self::Given(ms, None) => Id { ms, seq: 0 },
        };
        let id = match (self, site) {
            (Self::Auto, Some(site)) => sites::own_id(id, site).ok_or(EXHAUSTED)?,
            (Self::Given(ms, None), Some(site)) => sites::own_id(id, site).filter(|id| id.ms == ms).ok_or(TOO_LOW)?,
            _ => id,
        };
        if id > last { Ok(id) } else { Err(TOO_LOW) }
    }
}

/// Parses KEEPREF, DELREF or ACKED.
fn references(word: &[u8]) -> Option<References> {
    let all = [("KEEPREF", References::Keep), ("DELREF", References::Delete), ("ACKED", References::Acknowledged)];
    all.into_iter().find_map(|(name, references)| args::is(word, name).then_some(references))
}

/// The options of XADD and XTRIM.
struct Options {
    id: Option<NewId>,
    no_mkstream: bool,
    trim: Option<Trim>,
}

impl Options {
    /// Parses the options, and for XADD the id after them.
    fn parse(
        settings: &Settings,
        level: Level,
        args: &mut Args<'_>,
        is_add: bool,
        in_link: bool,
    ) -> Result<Self, CmdError> {
        const BOTH: CmdError =
            CmdError::fixed("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
        const NEGATIVE_LENGTH: CmdError = CmdError::fixed("ERR The MAXLEN argument must be >= 0.");
        const NEGATIVE_LIMIT: CmdError = CmdError::fixed("ERR The LIMIT argument must be >= 0.");
        let mut options = Self { id: None, no_mkstream: false, trim: None };
        let (mut threshold, mut about, mut limit, mut references) = (None, false, None, None);
        while let Some(word) = args.optional() {
            let has_value = !args.is_empty();
            if is_add && word == b"*" {
                options.id = Some(NewId::Auto);
                break;
            } else if has_value && (args::is(word, "MAXLEN") || args::is(word, "MINID")) {
                if threshold.is_some() {
                    return Err(BOTH);
                }
                about = args.remaining() >= 2 && args.keyword("~");
                if !about && args.remaining() >= 2 {
                    args.keyword("=");
                }
                threshold = Some(match args::is(word, "MAXLEN") {
                    true => Threshold::Length(args.int_in(0, i64::MAX, NEGATIVE_LENGTH)?.unsigned_abs()),
                    false => Threshold::Id(Id::parse(args.next()?, 0)?),
                });
            } else if has_value && args::is(word, "LIMIT") {
                limit = Some(args.int_in(0, i64::MAX, NEGATIVE_LIMIT)?);
            } else if is_add && args::is(word, "NOMKSTREAM") {
                options.no_mkstream = true;
            } else if level >= level::NEWER_OPTIONS
                && references.is_none()
                && let Some(chosen) = self::references(word)
            {
                references = Some(chosen);
            } else if is_add {
                let (ms, seq) = Id::parse_new(word)?;
                options.id = Some(NewId::Given(ms, seq));
                break;
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        // Redis 8.8 replicates `~` as `=` and keeps LIMIT, which its replicas ignore.
        let limit = limit.filter(|_| !in_link);
        options.trim = trim(settings, threshold, about, limit, references.unwrap_or(References::Keep), is_add)?;
        Ok(options)
    }
}

/// Puts the options of a trim together.
fn trim(
    settings: &Settings,
    threshold: Option<Threshold>,
    about: bool,
    limit: Option<i64>,
    references: References,
    is_add: bool,
) -> Result<Option<Trim>, CmdError> {
    const NO_STRATEGY: CmdError =
        CmdError::fixed("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
    const NOTHING: CmdError = CmdError::fixed("ERR syntax error, XTRIM must be called with a trimming strategy");
    const NOT_ABOUT: CmdError = CmdError::fixed("ERR syntax error, LIMIT cannot be used without the special ~ option");
    let Some(threshold) = threshold else {
        return match limit {
            Some(1..) => Err(NO_STRATEGY),
            _ if !is_add => Err(NOTHING),
            Some(_) => Err(NOT_ABOUT),
            None => Ok(None),
        };
    };
    if !about {
        return if limit.is_some() { Err(NOT_ABOUT) } else { Ok(Some(Trim { threshold, about: None, references })) };
    }
    let limit = match limit {
        None => Node::default_limit(settings),
        Some(0) => usize::MAX,
        Some(limit) => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    Ok(Some(Trim { threshold, about: Some(About { limit, node: Node::new(settings) }), references }))
}

fn xadd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, level) = (args.next()?, cx.group().level);
    let options = Options::parse(cx.settings(), level, args, true, cx.in_link())?;
    let (pairs, odd) = args.rest().as_chunks::<2>();
    let Some(id) = options.id.filter(|_| !pairs.is_empty() && odd.is_empty()) else {
        return Err(CmdError::arity("xadd"));
    };
    if matches!(id, NewId::Given(0, Some(0))) {
        return Err(CmdError::fixed("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let stream = cx.collection::<Stream>(key)?;
    if stream.is_none() && options.no_mkstream {
        out.null();
        return Ok(());
    }
    let id = id.choose(stream.map_or(Id::MIN, |stream| stream.head().last_id), cx.now_ms(), cx.site_among_others())?;
    charge_trim(stream, options.trim, out.meter())?;
    let buffer = |side: usize| Vec::with_capacity(pairs.iter().map(|pair| pair[side].len() + 2).sum());
    let (mut names, mut values) = (buffer(0), buffer(1));
    for [name, value] in pairs {
        put_string(&mut names, name);
        put_string(&mut values, value);
    }
    if names.len().max(values.len()) > ELEMENT_BYTES && cx.has_sites() {
        return Err(TOO_LARGE_FOR_SITES);
    }
    let with_gaps = changes::needs_gaps(cx, options.trim);
    let trimmed = cx.edit_or_create(key, Event::stream("xadd"), |stream: &mut Stream| {
        stream.upgrade(level);
        stream.add(id, &names, &values);
        options.trim.map(|trim| stream.trim(&trim, &stream.surplus(&trim, level), with_gaps))
    })?;
    cx.touch(key, || [Touch::Entry(id)]);
    changes::added(cx, key, id, args.rest());
    if let Some(trimmed) = trimmed.filter(|trimmed| !trimmed.records.is_empty()) {
        cx.notify(key, Event::stream("xtrim"));
        finish_trim(cx, key, trimmed)?;
    }
    put_id(out, id);
    Ok(())
}

fn finish_trim(cx: &mut WriteCx<'_>, key: &[u8], trimmed: Trimmed) -> Result<(), CmdError> {
    changes::trimmed(cx, key, &trimmed);
    sites::deleted(cx, key, trimmed.records.iter().flat_map(|records| records.iter()).map(|entry| entry.key.id))?;
    trimmed.records.into_iter().for_each(|records| cx.discard(records));
    Ok(())
}

fn xtrim(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, level) = (args.next()?, cx.group().level);
    let trim = Options::parse(cx.settings(), level, args, false, cx.in_link())?.trim;
    let stream = cx.collection::<Stream>(key)?;
    charge_trim(stream, trim, out.meter())?;
    let surplus = stream.zip(trim).map_or_else(Vec::new, |(stream, trim)| stream.surplus(&trim, level));
    if let Some(trim) = trim.filter(|_| !surplus.is_empty()) {
        let with_gaps = changes::needs_gaps(cx, Some(trim));
        let trimmed = cx.edit(key, Event::stream("xtrim"), |stream: &mut Stream| {
            stream.upgrade(level);
            stream.trim(&trim, &surplus, with_gaps)
        })?;
        finish_trim(cx, key, trimmed.unwrap_or_default())?;
    }
    out.len(surplus.iter().map(ExactSizeIterator::len).sum());
    Ok(())
}

/// Charges a script for the entries that a trim measures, and for the pending ones that it visits.
fn charge_trim(stream: Option<&Stream>, trim: Option<Trim>, meter: &mut Meter) -> Result<(), CmdError> {
    let found = stream.zip(trim).filter(|_| meter.is_limited());
    meter.charge(found.map_or(0, |(stream, trim)| cost::RECORD + stream.steps_of_trim(&trim) * cost::VISIT))
}

/// The steps of XADD and XTRIM.
fn trim_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let is_add = args::is(args[0], "xadd");
    let options = Options::parse(&view.settings, view.level(), &mut Args::new(args, 2), is_add, false);
    let trim = options.ok().and_then(|options| options.trim).filter(|_| view.level() >= level::NEWER_OPTIONS);
    if view.sites.is_some() {
        let found = trim.and_then(|trim| Some((stream_at(view, db, args[1])?, trim)));
        return found.map_or(0, |(stream, trim)| stream.steps_of_trim(&trim).max(stream.beyond(trim.threshold) as u64));
    }
    // An exact trim that keeps references cuts the stream without a look at its entries.
    let trim = trim.filter(|trim| trim.about.is_some() || trim.references != References::Keep);
    trim.and_then(|trim| Some(stream_at(view, db, args[1])?.steps_of_trim(&trim))).unwrap_or(0)
}

fn xlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(cx.collection::<Stream>(args.next()?)?.map_or(0, Stream::len));
    Ok(())
}

/// Parses all remaining arguments as ids.
fn ids(args: &Args<'_>) -> Result<Vec<Id>, CmdError> {
    args.rest().iter().map(|id| Id::parse(id, 0)).collect()
}

fn xdel(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let Some(stream) = cx.collection::<Stream>(key)? else {
        out.int(0);
        return Ok(());
    };
    let ids = ids(args)?;
    out.meter().charge_each(ids.len(), 2 * cost::RECORD)?;
    let level = cx.group().level;
    let deleted = match ids.iter().any(|id| stream.entry(*id).is_some()) {
        true => cx.edit(key, Event::stream("xdel"), |stream: &mut Stream| {
            stream.upgrade(level);
            ids.iter().filter(|id| stream.delete(**id)).count()
        })?,
        false => None,
    };
    if deleted.is_some() && cx.has_sites() {
        changes::removed(cx, key, &ids, &[]);
        sites::deleted(cx, key, ids.into_iter())?;
    }
    out.len(deleted.unwrap_or(0));
    Ok(())
}

fn xsetid(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const NEGATIVE: CmdError = CmdError::fixed("ERR entries_added must be positive");
    let (key, last_id) = (args.next()?, Id::parse(args.next()?, 0)?);
    let (mut added, mut deleted) = (None, Id::MIN);
    while !args.is_empty() {
        if args.keyword("ENTRIESADDED") {
            added = Some(args.int_in(0, i64::MAX, NEGATIVE)?.unsigned_abs());
        } else if args.keyword("MAXDELETEDID") {
            deleted = Id::parse(args.next()?, 0)?;
            if last_id < deleted {
                return Err(CmdError::fixed(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                ));
            }
        } else {
            return Err(CmdError::SYNTAX);
        }
    }
    let stream = cx.collection::<Stream>(key)?.ok_or(CmdError::NO_SUCH_KEY)?;
    if last_id < stream.head().max_deleted_id {
        return Err(CmdError::fixed("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"));
    }
    if stream.top_id().is_some_and(|top| last_id < top) {
        return Err(CmdError::fixed("ERR The ID specified in XSETID is smaller than the target stream top item"));
    }
    if added.is_some_and(|added| added < stream.len() as u64) {
        return Err(CmdError::fixed(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    edit_unwatched(cx, key, Event::stream("xsetid"), |stream| {
        let head = stream.head_mut();
        head.last_id = last_id;
        head.entries_added = added.unwrap_or(head.entries_added);
        if deleted != Id::MIN {
            head.max_deleted_id = deleted;
        }
    })?;
    out.ok();
    Ok(())
}

/// The arguments of XRANGE and XREVRANGE after the key.
struct Span {
    from: Id,
    to: Id,
    count: usize,
}

impl Span {
    fn parse(args: &mut Args<'_>, reverse: bool) -> Result<Self, CmdError> {
        let (first, second) = (args.next()?, args.next()?);
        let (from, to) = if reverse { (second, first) } else { (first, second) };
        let mut span = Self { from: Id::parse_from(from)?, to: Id::parse_to(to)?, count: usize::MAX };
        while !args.is_empty() {
            if !args.keyword("COUNT") {
                return Err(CmdError::SYNTAX);
            }
            span.count = usize::try_from(args.int()?).unwrap_or(0);
        }
        Ok(span)
    }
}

fn range(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, reverse: bool) -> Result<(), CmdError> {
    let key = args.next()?;
    let Span { from, to, count } = Span::parse(args, reverse)?;
    let Some(stream) = cx.collection::<Stream>(key)? else {
        out.array(0);
        return Ok(());
    };
    match stream.entries(from, to) {
        _ if count == 0 => out.null_array(),
        entries if reverse => put_entries(out, entries.rev().take(count)),
        entries => put_entries(out, entries.take(count)),
    }
    Ok(())
}

fn xrange(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    range(cx, args, out, false)
}

fn xrevrange(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    range(cx, args, out, true)
}

/// The steps of XRANGE and XREVRANGE.
fn range_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let reverse = args::is(args[0], "xrevrange");
    let span = Span::parse(&mut Args::new(args, 2), reverse);
    let stream = stream_at(view, db, args[1]);
    stream.zip(span.ok()).map_or(0, |(stream, Span { from, to, count })| {
        stream.steps_of_entries(stream.entries(from, to).len().min(count))
    })
}
