//! SORT and SORT_RO.

mod order;
mod pattern;

use std::cell::RefCell;

use self::order::{ENTRY, count, limited, sorted};
use self::pattern::{Listing, Pattern, Source};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::number::INT_LEN;
use crate::base::read_keys::{MOST_KEYS, ReadKeys};
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::{Event, event};
use crate::item::Item;
use crate::sequence::Text;
use crate::spec::{Arg, Command, Handler, KeyAt, KeySpec, Meta, Sharding, Wakes, Work, acl, flag, key};
use crate::state::users::StoredUser;
use crate::state::view::View;
use crate::types::list::{List, ListLimits};
use crate::types::string::Str;
use crate::types::value::ValueRef;

/// Memory that an element of a stored list takes in addition to its content.
const ELEMENT_OVERHEAD: usize = 16;

/// The options of a call.
struct Options<'a> {
    by: Option<Pattern<'a>>,
    /// BY without a `*`: the elements keep the order of their type.
    keeps_order: bool,
    /// What to return for each element.
    get: Vec<Pattern<'a>>,
    /// Offset and count.
    limit: (i64, i64),
    alphabetic: bool,
    descending: bool,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// `user`: if it has restrictions. Patterns can name any key.
    fn parse(args: &mut Args<'a>, may_store: bool, db: u16, user: Option<&StoredUser>) -> Result<Self, CmdError> {
        let command = COMMANDS.iter().find(|command| user.is_some() && is(args.all()[0], command.meta.name));
        let may_read = user
            .zip(command)
            .is_none_or(|(user, sort)| user.definition.permits_any_read(db, &sort.request(args.all())));
        let denied =
            |option| CmdError::new(format!("ERR {option} option of SORT denied due to insufficient ACL permissions."));
        let mut options = Self {
            by: None,
            keeps_order: false,
            get: Vec::new(),
            limit: (0, -1),
            alphabetic: false,
            descending: false,
            store: None,
        };
        while !args.is_empty() {
            // As in Redis, an option without its arguments is unknown.
            let behind = args.remaining() - 1;
            if args.keyword("ASC") {
                options.descending = false;
            } else if args.keyword("DESC") {
                options.descending = true;
            } else if args.keyword("ALPHA") {
                options.alphabetic = true;
            } else if behind >= 2 && args.keyword("LIMIT") {
                options.limit = (args.int()?, args.int()?);
            } else if behind >= 1 && args.keyword("BY") {
                let by = Pattern::new(args.next()?);
                if !may_read && matches!(by, Pattern::Key { .. }) {
                    return Err(denied("BY"));
                }
                options.by = Some(by);
                options.keeps_order |= !matches!(by, Pattern::Key { .. });
            } else if behind >= 1 && args.keyword("GET") {
                if !may_read {
                    return Err(denied("GET"));
                }
                options.get.push(Pattern::new(args.next()?));
            } else if may_store && behind >= 1 && args.keyword("STORE") {
                options.store = Some(args.next()?);
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        if options.get.is_empty() {
            options.get.push(Pattern::Element);
        }
        Ok(options)
    }

    /// The sort key, and whether to compare it as text. `None` keeps the order of the type.
    fn order(&self, value: ValueRef<'_>, in_script: bool) -> Option<(Option<Pattern<'a>>, bool)> {
        match self.keeps_order {
            false => Some((self.by, self.alphabetic)),
            // A set has no order that clients could rely on, so what is stored is sorted, and so is what a script gets.
            true if (self.store.is_some() || in_script) && value.type_name() == "set" => Some((None, true)),
            true => None,
        }
    }
}

/// A part of the result.
enum Found<'a> {
    Element(Text<'a>),
    Value(Str<'a>),
    Nothing,
}

/// The result: what each GET finds for each element.
fn found<'a>(
    elements: Vec<Text<'a>>,
    options: &Options<'_>,
    source: &'a impl Source,
) -> impl Iterator<Item = Found<'a>> {
    let find = move |element: Text<'a>, get: &Pattern<'_>| match get {
        Pattern::Element => Found::Element(element),
        get => get.find(source, &element.bytes(&mut [0; INT_LEN])).map_or(Found::Nothing, Found::Value),
    };
    elements.into_iter().flat_map(move |element| options.get.iter().map(move |get| find(element, get)))
}

fn reply(item: &Item, options: &Options<'_>, source: &impl Source, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let elements = sorted(item.value(), options, source, out.meter())?;
    out.array(elements.len() * options.get.len());
    for found in found(elements, options, source) {
        match found {
            Found::Element(element) => element.reply(out),
            Found::Value(string) => out.string_or_null(Some(string)),
            Found::Nothing => out.null(),
        }
        if out.is_muted() {
            break;
        }
    }
    Ok(())
}

/// Builds the list that STORE keeps, and returns it with the memory that it takes.
fn stored(cx: &WriteCx<'_>, item: &Item, options: &Options<'_>, meter: &mut Meter) -> Result<(List, usize), CmdError> {
    let elements = sorted(item.value(), options, cx, meter)?;
    let (mut list, mut bytes) = (List::default(), 0);
    for found in found(elements, options, cx) {
        let length = if let Found::Value(string) = &found { string.len() } else { INT_LEN };
        let copied = if let Found::Element(element) = &found { element.size() } else { length };
        meter.charge(cost::FIND + cost::bytes(copied))?;
        bytes += length + ELEMENT_OVERHEAD;
        if bytes > cx.memory_left() {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        match found {
            Found::Element(element) => list.append(element),
            Found::Value(string) => list.append(Text::new(&string.whole())),
            Found::Nothing => list.append(Text::Bytes(b"")),
        }
    }
    list.settle(ListLimits::new(cx.group()));
    Ok((list, bytes))
}

fn sort(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let options = Options::parse(args, true, cx.db(), cx.user())?;
    let elements = cx.get(key).map_or(Ok(0), |item| count(item.value()))?;
    // A script pays only for the elements that it touches.
    let is_partial =
        out.meter().is_limited() && cx.get(key).is_some_and(|item| options.order(item.value(), true).is_none());
    let elements = if is_partial { limited(options.limit, elements).len() } else { elements };
    cx.reserve(elements.saturating_mul(ENTRY))?;
    let Some(destination) = options.store else {
        let read_reply = cx.begin_read_reply(out);
        let done = match cx.get(key) {
            Some(item) if !out.is_muted() => reply(item, &options, cx, out),
            _ => {
                out.array(0);
                Ok(())
            }
        };
        return done.and(cx.end_read_reply(read_reply, out));
    };
    let (list, bytes) = cx.get(key).map_or(Ok((List::default(), 0)), |item| stored(cx, item, &options, out.meter()))?;
    cx.reserve(bytes)?;
    let len = list.len();
    if len > 0 {
        cx.set_value(destination, list, Ttl::Clear, Event::new(event::LIST, "sortstore"));
    } else {
        cx.remove(destination);
    }
    out.len(len);
    Ok(())
}

fn sort_ro(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let options = Options::parse(args, false, cx.db(), cx.user())?;
    let Some(item) = cx.get(key) else {
        out.array(0);
        return Ok(());
    };

    // Each element is listed and sorted. Without an order, only those within the limit are listed.
    let elements = count(item.value())?;
    let is_sorted = options.order(item.value(), Source::in_script(cx)).is_some();
    let listed = if is_sorted { elements } else { limited(options.limit, elements).len() };
    if !out.scratch(cx.group().level).may_hold(listed.saturating_mul(2 * ENTRY)) {
        out.refuse_scratch();
        return Ok(());
    }
    reply(item, &options, cx, out)
}

/// Adds the keys that the patterns of a SORT_RO name. This repeats its look-ups, because a replica may skip the
/// command, or end it early if nobody needs its reply.
pub(super) fn list_keys_of_patterns(cx: &ReadCx<'_>, mut args: Args<'_>, keys: &mut ReadKeys) {
    let Ok(key) = args.next() else { return };
    let Ok(options) = Options::parse(&mut args, false, cx.db(), cx.user()) else { return };
    let Some(item) = cx.get(key) else { return };
    let Ok(len) = count(item.value()) else { return };

    // Nothing pays for this work, so it must be bounded.
    let returned = limited(options.limit, len).len();
    let is_sorted = options.order(item.value(), Source::in_script(cx)).is_some();
    if returned.saturating_mul(options.get.len()) > MOST_KEYS || is_sorted && len > MOST_KEYS {
        return keys.give_up();
    }

    let source = Listing { cx, keys: RefCell::new(keys) };
    let mut meter = Meter::UNLIMITED;
    if let Ok(elements) = sorted(item.value(), &options, &source, &mut meter) {
        found(elements, &options, &source).for_each(drop);
    }
}

/// BY looks up a key for each element, and each GET one for each element of the result.
fn steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let Ok(options) = Options::parse(&mut Args::new(args, 2), true, 0, None) else { return 0 };
    let elements = view.value(db, args[1]).and_then(|value| count(value).ok()).unwrap_or(0);
    let by = if options.by.is_some() && !options.keeps_order { elements } else { 0 };
    let found = limited(options.limit, elements).len().saturating_mul(options.get.len());
    view.steps_of_value(db, args[1]).saturating_add(by as u64).saturating_add(found as u64)
}

const SORTED: KeyAt = (1, key::RO | key::ACCESS);

/// The key and the destination. Like Redis, this takes the last of several STORE options and skips everything that is
/// no option.
fn sort_keys(args: &[&[u8]]) -> Option<Vec<KeyAt>> {
    let mut store = None;
    let mut at = 2;
    while let Some(word) = args.get(at) {
        let is = |name: &str| is(word, name);
        if is("limit") {
            at += 2;
        } else if is("get") || is("by") {
            at += 1;
        } else if is("store") && at + 1 < args.len() {
            at += 1;
            store = Some((at, key::OW | key::UPDATE));
        }
        at += 1;
    }
    Some(std::iter::once(SORTED).chain(store).collect())
}

fn sort_ro_keys(_args: &[&[u8]]) -> Option<Vec<KeyAt>> {
    Some(vec![SORTED])
}

const KEY: KeySpec = KeySpec::one(key::RO | key::ACCESS);
const PATTERNS: KeySpec = KeySpec::unknown(key::RO | key::ACCESS)
    .notes("The keys that BY and GET read depend on the elements of the sorted key.");
const STORE: KeySpec =
    KeySpec::unknown(key::OW | key::UPDATE).notes("The key after STORE, which can be anywhere among the options.");

const LIMIT: &[Arg] = &[Arg::int("offset"), Arg::int("count")];
const ORDER: &[Arg] = &[Arg::word("asc", "ASC"), Arg::word("desc", "DESC")];

const ARGS: &[Arg] = &[
    Arg::key("key", 0),
    Arg::pattern("by-pattern").key_spec(1).token("BY").display("pattern").optional(),
    Arg::block("limit", LIMIT).token("LIMIT").optional(),
    Arg::pattern("get-pattern").key_spec(1).token("GET").display("pattern").optional().multiple_token(),
    Arg::one_of("order", ORDER).optional(),
    Arg::word("sorting", "ALPHA").optional(),
    Arg::key("destination", 2).token("STORE").optional(),
];
const RO_ARGS: &[Arg] = ARGS.split_at(6).0;

/// As in Redis, without the category of generic key commands.
const fn sorting(name: &'static str, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta {
        name,
        arity: -2,
        complexity: "O(N+M*log(M)) for N elements to sort and M elements to return",
        work: Work::Of(steps),
        acl: acl::SET | acl::SORTEDSET | acl::LIST | acl::DANGEROUS,
        sharding: Sharding::Patterns,
        ..meta
    };
    Command { meta, handler, subcommands: &[] }
}

/// The commands that sort.
pub static COMMANDS: &[Command<Handler>] = &[
    sorting(
        "sort",
        Handler::Write(sort),
        Meta {
            summary: "Sorts a list, set or sorted set, and returns or stores the result.",
            flags: flag::DENYOOM | flag::RETURNS_VALUE,
            keys: &[KEY, PATTERNS, STORE],
            find_keys: Some(sort_keys),
            args: ARGS,
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    sorting(
        "sort_ro",
        Handler::Read(sort_ro),
        Meta {
            summary: "Sorts a list, set or sorted set and returns the result.",
            since: "7.0.0",
            keys: &[KEY, PATTERNS],
            find_keys: Some(sort_ro_keys),
            args: RO_ARGS,
            ..Meta::BASE
        },
    ),
];
