//! The table of the commands on sets.

use super::{combine, sadd, scard, sismember, smembers, smismember, smove, spop, srandmember, srem, sscan};
use crate::base::level;
use crate::commands::{random, scan};
use crate::spec::{Arg, Command, Group, Handler, KeySpec, Meta, Work, acl, flag, key};

const KEY: Arg = Arg::key("key", 0);
const MEMBER: Arg = Arg::string("member");
const READ: KeySpec = KeySpec::one(key::RO | key::ACCESS);
const READ_ALL: &[KeySpec] = &[KeySpec::range(1, -1, 1, key::RO | key::ACCESS)];
const READ_REST: KeySpec = KeySpec::range(2, -1, 1, key::RO | key::ACCESS);
const STORE_ARGS: &[Arg] = &[Arg::key("destination", 0), Arg::key("key", 1).multiple()];
const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];
const RANDOM: &[&str] = &["nondeterministic_output"];
const OF_ALL: &str = "O(N) for N members in all sets";
const OF_SMALLEST: &str = "O(N*M) for N members in the smallest of M sets";

const fn set(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::Set, acl: acl::SET, level: level::COLLECTIONS, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The commands on sets.
pub(crate) static COMMANDS: &[Command<Handler>] = &[
    set(
        "sadd",
        -3,
        Handler::Write(sadd),
        Meta {
            summary: "Adds members to a set and returns how many are new.",
            complexity: "O(N) for N members",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::INSERT)],
            args: &[KEY, MEMBER.multiple()],
            history: &[("2.4.0", "Accepts several `member` arguments.")],
            ..Meta::BASE
        },
    ),
    set(
        "scard",
        2,
        Handler::Read(scard),
        Meta {
            summary: "Returns the number of members in a set.",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    set(
        "sdiff",
        -2,
        Handler::Read(combine::sdiff),
        Meta {
            summary: "Returns the difference between the first set and all others.",
            complexity: OF_ALL,
            work: Work::Values,
            keys: READ_ALL,
            args: &[KEY.multiple()],
            tips: ANY_ORDER,
            ..Meta::BASE
        },
    ),
    set(
        "sdiffstore",
        -3,
        Handler::Write(combine::sdiffstore),
        Meta {
            summary: "Stores the difference between the first set and all others in a key.",
            complexity: OF_ALL,
            work: Work::Values,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::OW | key::UPDATE), READ_REST],
            args: STORE_ARGS,
            ..Meta::BASE
        },
    ),
    set(
        "sinter",
        -2,
        Handler::Read(combine::sinter),
        Meta {
            summary: "Returns the intersection of several sets.",
            complexity: OF_SMALLEST,
            work: Work::Of(combine::sinter_steps),
            keys: READ_ALL,
            args: &[KEY.multiple()],
            tips: ANY_ORDER,
            ..Meta::BASE
        },
    ),
    set(
        "sintercard",
        -3,
        Handler::Read(combine::sintercard),
        Meta {
            summary: "Returns the number of members in the intersection of several sets, up to an optional limit.",
            since: "7.0.0",
            complexity: OF_SMALLEST,
            work: Work::Of(combine::sintercard_steps),
            keys: &[KeySpec::counted(1, key::RO | key::ACCESS)],
            args: &[Arg::int("numkeys"), KEY.multiple(), Arg::int("limit").token("LIMIT").optional()],
            ..Meta::BASE
        },
    ),
    set(
        "sinterstore",
        -3,
        Handler::Write(combine::sinterstore),
        Meta {
            summary: "Stores the intersection of several sets in a key.",
            complexity: OF_SMALLEST,
            work: Work::Of(combine::sinterstore_steps),
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE), READ_REST],
            args: STORE_ARGS,
            ..Meta::BASE
        },
    ),
    set(
        "sismember",
        3,
        Handler::Read(sismember),
        Meta {
            summary: "Returns whether a set contains a member.",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY, MEMBER],
            ..Meta::BASE
        },
    ),
    set(
        "smembers",
        2,
        Handler::Read(smembers),
        Meta {
            summary: "Returns all members of a set.",
            complexity: "O(N) for a set of N members",
            work: Work::Values,
            keys: &[READ],
            args: &[KEY],
            tips: ANY_ORDER,
            ..Meta::BASE
        },
    ),
    set(
        "smismember",
        -3,
        Handler::Read(smismember),
        Meta {
            summary: "Returns for each of several members whether a set contains it.",
            since: "6.2.0",
            complexity: "O(N) for N members to look up",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: &[READ],
            args: &[KEY, MEMBER.multiple()],
            ..Meta::BASE
        },
    ),
    set(
        "smove",
        4,
        Handler::Write(smove),
        Meta {
            summary: "Moves a member from one set to another.",
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE), KeySpec::at(2, key::RW | key::INSERT)],
            args: &[Arg::key("source", 0), Arg::key("destination", 1), MEMBER],
            ..Meta::BASE
        },
    ),
    set(
        "spop",
        -2,
        Handler::Write(spop),
        Meta {
            summary: "Removes and returns one or more random members, and deletes the key with the last member.",
            complexity: "O(N) for N returned members",
            work: Work::Of(random::steps),
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE)],
            args: &[KEY, Arg::int("count").optional().since("3.2.0")],
            tips: RANDOM,
            history: &[("3.2.0", "Accepts `count`.")],
            ..Meta::BASE
        },
    ),
    set(
        "srandmember",
        -2,
        Handler::Read(srandmember),
        Meta {
            summary: "Returns one or more random members of a set.",
            complexity: "O(N) for N returned members",
            work: Work::Of(random::steps),
            keys: &[READ],
            args: &[KEY, Arg::int("count").optional().since("2.6.0")],
            tips: RANDOM,
            history: &[("2.6.0", "Accepts `count`.")],
            ..Meta::BASE
        },
    ),
    set(
        "srem",
        -3,
        Handler::Write(srem),
        Meta {
            summary: "Removes members from a set, and deletes the key with the last member.",
            complexity: "O(N) for N members",
            work: Work::Arguments,
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::DELETE)],
            args: &[KEY, MEMBER.multiple()],
            history: &[("2.4.0", "Accepts several `member` arguments.")],
            ..Meta::BASE
        },
    ),
    set(
        "sscan",
        -3,
        Handler::Read(sscan),
        Meta {
            summary: "Iterates over the members of a set.",
            since: "2.8.0",
            complexity: "O(1) for each call, O(N) for a complete iteration over N members",
            work: Work::Of(scan::steps_of_elements),
            keys: &[READ],
            args: &[
                KEY,
                Arg::int("cursor"),
                Arg::pattern("pattern").token("MATCH").optional(),
                Arg::int("count").token("COUNT").optional(),
            ],
            tips: RANDOM,
            ..Meta::BASE
        },
    ),
    set(
        "sunion",
        -2,
        Handler::Read(combine::sunion),
        Meta {
            summary: "Returns the union of several sets.",
            complexity: OF_ALL,
            work: Work::Values,
            keys: READ_ALL,
            args: &[KEY.multiple()],
            tips: ANY_ORDER,
            ..Meta::BASE
        },
    ),
    set(
        "sunionstore",
        -3,
        Handler::Write(combine::sunionstore),
        Meta {
            summary: "Stores the union of several sets in a key.",
            complexity: OF_ALL,
            work: Work::Values,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::OW | key::UPDATE), READ_REST],
            args: STORE_ARGS,
            ..Meta::BASE
        },
    ),
];
