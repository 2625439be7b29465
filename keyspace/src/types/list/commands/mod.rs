//! Commands on lists.

mod elements;
pub(crate) mod ends;
pub(crate) mod show;

use std::ops::Range;

use self::elements::{lindex, linsert, llen, lpos, lrange, lrange_steps, lrem, lset, ltrim};
use self::ends::{lmove, lmpop, lmpop_steps, move_steps, pop_command, pop_steps, push, rpoplpush};
use crate::base::level;
use crate::effects::{Event, event};
use crate::spec::{Arg, Command, Deprecated, Group, Handler, KeySpec, Meta, Sharding, Work, acl, flag, key};
use crate::state::view::View;
use crate::types::list::{End, List, ListRef};
use crate::types::value::Variant;

const fn list_event(name: &'static str) -> Event {
    Event::new(event::LIST, name)
}

/// The steps of work to visit the elements of a list at some positions.
fn steps_of(view: &View, db: u16, key: &[u8], positions: impl FnOnce(ListRef<'_>) -> Range<usize>) -> u64 {
    let steps = |list: ListRef<'_>| list.steps_at(positions(list));
    1 + view.value(db, key).and_then(List::from_ref).map_or(0, steps)
}

const KEY: Arg = Arg::key("key", 0);
const ELEMENT: Arg = Arg::string("element");
const COUNT: Arg = Arg::int("count");
const ENDS: &[Arg] = &[Arg::word("left", "LEFT"), Arg::word("right", "RIGHT")];
const MOVED: &[KeySpec] = &[KeySpec::at(1, key::RW | key::ACCESS | key::DELETE), KeySpec::at(2, key::RW | key::INSERT)];

const fn list(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::List, acl: acl::LIST, level: level::COLLECTIONS, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The common metadata of the push commands.
const PUSH: Meta = Meta {
    complexity: "O(N) for N elements",
    work: Work::Arguments,
    flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
    keys: &[KeySpec::one(key::RW | key::INSERT)],
    args: &[KEY, ELEMENT.multiple()],
    ..Meta::BASE
};

/// The common metadata of LPOP and RPOP.
const POP: Meta = Meta {
    complexity: "O(N) for N returned elements",
    flags: flag::FAST | flag::RETURNS_VALUE | flag::REPEATABLE,
    keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE)],
    args: &[KEY, COUNT.optional().since("6.2.0")],
    history: &[("6.2.0", "Accepts the `count` argument.")],
    ..Meta::BASE
};

const SEVERAL: &str = "Accepts several `element` arguments.";

/// The commands on lists.
pub static COMMANDS: &[Command<Handler>] = &[
    list(
        "lindex",
        3,
        Handler::Read(lindex),
        Meta {
            summary: "Returns the element at an index of a list.",
            complexity: "O(log(N)) for a list of N elements",
            work: Work::Arguments,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, Arg::int("index")],
            ..Meta::BASE
        },
    ),
    list(
        "linsert",
        5,
        Handler::Write(linsert),
        Meta {
            summary: "Inserts an element before or after another element of a list.",
            since: "2.2.0",
            complexity: "O(N) for N elements up to the pivot",
            work: Work::Values,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::INSERT)],
            args: &[
                KEY,
                Arg::one_of("where", &[Arg::word("before", "BEFORE"), Arg::word("after", "AFTER")]),
                Arg::string("pivot"),
                ELEMENT,
            ],
            ..Meta::BASE
        },
    ),
    list(
        "llen",
        2,
        Handler::Read(llen),
        Meta {
            summary: "Returns the number of elements in a list.",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    list(
        "lmove",
        5,
        Handler::Write(lmove),
        Meta {
            summary: "Pops an element from one list, pushes it to another and returns it.",
            since: "6.2.0",
            work: Work::Of(move_steps),
            flags: flag::DENYOOM | flag::RETURNS_VALUE | flag::REPEATABLE,
            keys: MOVED,
            sharding: Sharding::ListEnds,
            args: &[
                Arg::key("source", 0),
                Arg::key("destination", 1),
                Arg::one_of("wherefrom", ENDS),
                Arg::one_of("whereto", ENDS),
            ],
            ..Meta::BASE
        },
    ),
    list(
        "lmpop",
        -4,
        Handler::Write(lmpop),
        Meta {
            summary: "Pops elements from the first non-empty list.",
            since: "7.0.0",
            complexity: "O(N+M) for N keys and M returned elements",
            work: Work::Of(lmpop_steps),
            flags: flag::RETURNS_VALUE | flag::REPEATABLE,
            keys: &[KeySpec::counted(1, key::RW | key::ACCESS | key::DELETE)],
            args: &[Arg::int("numkeys"), KEY.multiple(), Arg::one_of("where", ENDS), COUNT.token("COUNT").optional()],
            ..Meta::BASE
        },
    ),
    list(
        "lpop",
        -2,
        Handler::Write(|cx, args, out| pop_command(cx, args, out, End::Left)),
        Meta {
            summary: "Removes and returns the first elements of a list.",
            work: Work::Of(|view, db, args| pop_steps(view, db, args, End::Left)),
            ..POP
        },
    ),
    list(
        "lpos",
        -3,
        Handler::Read(lpos),
        Meta {
            summary: "Returns the indexes of elements that are equal to a given one.",
            since: "6.0.6",
            complexity: "O(N) for N elements that are compared",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                ELEMENT,
                Arg::int("rank").token("RANK").optional(),
                Arg::int("num-matches").token("COUNT").optional(),
                Arg::int("len").token("MAXLEN").optional(),
            ],
            ..Meta::BASE
        },
    ),
    list(
        "lpush",
        -3,
        Handler::Write(|cx, args, out| push(cx, args, out, End::Left, false)),
        Meta {
            summary: "Inserts elements at the head of a list, which is created if it does not exist.",
            history: &[("2.4.0", SEVERAL)],
            ..PUSH
        },
    ),
    list(
        "lpushx",
        -3,
        Handler::Write(|cx, args, out| push(cx, args, out, End::Left, true)),
        Meta {
            summary: "Inserts elements at the head of a list, but only if the list exists.",
            since: "2.2.0",
            history: &[("4.0.0", SEVERAL)],
            ..PUSH
        },
    ),
    list(
        "lrange",
        4,
        Handler::Read(lrange),
        Meta {
            summary: "Returns the elements in a range of indexes.",
            complexity: "O(log(N)+M) for a list of N elements and M returned ones",
            work: Work::Of(lrange_steps),
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, Arg::int("start"), Arg::int("stop")],
            ..Meta::BASE
        },
    ),
    list(
        "lrem",
        4,
        Handler::Write(lrem),
        Meta {
            summary: "Removes elements that are equal to a given one.",
            complexity: "O(N) for a list of N elements",
            work: Work::Values,
            flags: flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::DELETE)],
            args: &[KEY, COUNT, ELEMENT],
            ..Meta::BASE
        },
    ),
    list(
        "lset",
        4,
        Handler::Write(lset),
        Meta {
            summary: "Replaces the element at an index of a list.",
            complexity: "O(log(N)) for a list of N elements",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE)],
            args: &[KEY, Arg::int("index"), ELEMENT],
            ..Meta::BASE
        },
    ),
    list(
        "ltrim",
        4,
        Handler::Write(ltrim),
        Meta {
            summary: "Removes all elements of a list that are outside a range of indexes.",
            complexity: "O(log(N)) for a list of N elements; removed elements are freed in the background",
            work: Work::Arguments,
            flags: flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::DELETE)],
            args: &[KEY, Arg::int("start"), Arg::int("stop")],
            ..Meta::BASE
        },
    ),
    list(
        "rpop",
        -2,
        Handler::Write(|cx, args, out| pop_command(cx, args, out, End::Right)),
        Meta {
            summary: "Removes and returns the last elements of a list.",
            work: Work::Of(|view, db, args| pop_steps(view, db, args, End::Right)),
            ..POP
        },
    ),
    list(
        "rpoplpush",
        3,
        Handler::Write(rpoplpush),
        Meta {
            summary: "Moves the last element of a list to the head of another, and returns it.",
            since: "1.2.0",
            work: Work::Of(move_steps),
            flags: flag::DENYOOM | flag::RETURNS_VALUE | flag::REPEATABLE,
            keys: MOVED,
            sharding: Sharding::ListEnds,
            args: &[Arg::key("source", 0), Arg::key("destination", 1)],
            deprecated: Some(Deprecated { since: "6.2.0", replaced_by: "`LMOVE` from `RIGHT` to `LEFT`" }),
            ..Meta::BASE
        },
    ),
    list(
        "rpush",
        -3,
        Handler::Write(|cx, args, out| push(cx, args, out, End::Right, false)),
        Meta {
            summary: "Appends elements to a list, which is created if it does not exist.",
            history: &[("2.4.0", SEVERAL)],
            ..PUSH
        },
    ),
    list(
        "rpushx",
        -3,
        Handler::Write(|cx, args, out| push(cx, args, out, End::Right, true)),
        Meta {
            summary: "Appends elements to a list, but only if the list exists.",
            since: "2.2.0",
            history: &[("4.0.0", SEVERAL)],
            ..PUSH
        },
    ),
];
