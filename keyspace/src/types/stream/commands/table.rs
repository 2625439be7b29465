//! The table of the commands on streams.

use super::{groups, info, pending, range_steps, read, release, trim_steps};
use super::{xadd, xdel, xlen, xrange, xrevrange, xsetid, xtrim};
use crate::base::level;
use crate::spec::{
    Arg, Begin, Command, Find, Group, Handler, KeySpec, Keywords, Meta, ReadFn, Wakes, Work, WriteFn, acl, flag, key,
};

const KEY: Arg = Arg::key("key", 0);
const GROUP: Arg = Arg::string("group");
const CONSUMER: Arg = Arg::string("consumer");
const ID: Arg = Arg::string("ID");
const IDS: Arg = ID.multiple();
const COUNT: Arg = Arg::int("count").token("COUNT").optional();
const BLOCK: Arg = Arg::int("milliseconds").token("BLOCK").optional();
const STREAMS: Arg = Arg::block("streams", &[KEY.multiple(), IDS]).token("STREAMS");
const JUST_ID: Arg = Arg::word("justid", "JUSTID").optional();
const START: Arg = Arg::string("start");
const END: Arg = Arg::string("end");

const TRIM: &[Arg] = &[
    Arg::one_of("strategy", &[Arg::word("maxlen", "MAXLEN"), Arg::word("minid", "MINID").since("6.2.0")]),
    Arg::one_of("operator", &[Arg::word("equal", "="), Arg::word("approximately", "~")]).optional(),
    Arg::string("threshold"),
    Arg::int("count").token("LIMIT").optional().since("6.2.0"),
];
const CONDITION: Arg = Arg::one_of(
    "condition",
    &[Arg::word("keepref", "KEEPREF"), Arg::word("delref", "DELREF"), Arg::word("acked", "ACKED")],
)
.optional();
const REFERENCES: Arg = CONDITION.since("8.2.0");
const ID_LIST: Arg = Arg::block("ids", &[Arg::int("numids"), Arg::string("id").multiple()]).token("IDS");
const DELETE_WORK: &str = "O(log N) for each ID; with `DELREF` or `ACKED`, in each consumer group";
const WITH_REFERENCES: (&str, &str) = ("8.2.0", "Accepts `KEEPREF`, `DELREF` and `ACKED`.");
const GROUP_START: Arg = Arg::one_of("id-selector", &[Arg::string("id"), Arg::word("new-id", "$")]);
const ENTRIES_READ: Arg = Arg::int("entries-read").token("ENTRIESREAD").optional();

const READ: &[KeySpec] = &[KeySpec::one(key::RO | key::ACCESS)];
const UPDATE: &[KeySpec] = &[KeySpec::one(key::RW | key::UPDATE)];
const DELETE: &[KeySpec] = &[KeySpec::one(key::RW | key::DELETE)];

/// The keys after STREAMS, in the first half of what follows.
const fn streams(from: i32) -> KeySpec {
    KeySpec {
        flags: key::RO | key::ACCESS,
        begin: Begin::Keyword("STREAMS", from),
        find: Find::Range { last: -1, step: 1, limit: 2 },
        notes: "",
    }
}

const fn stream(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let level = if meta.level == 0 { level::COLLECTIONS } else { meta.level };
    let meta = Meta { name, arity, group: Group::Stream, acl: acl::STREAM, level, ..meta };
    Command { meta, handler, subcommands: &[] }
}

const fn read(name: &'static str, arity: i32, handler: ReadFn, meta: Meta) -> Command<Handler> {
    stream(name, arity, Handler::Read(handler), meta)
}

const fn write(name: &'static str, arity: i32, handler: WriteFn, meta: Meta) -> Command<Handler> {
    stream(name, arity, Handler::Write(handler), meta)
}

const fn container(
    name: &'static str,
    summary: &'static str,
    subcommands: &'static [Command<Handler>],
) -> Command<Handler> {
    let meta = Meta { summary, since: "5.0.0", complexity: "Depends on the subcommand.", ..Meta::BASE };
    let meta = Meta { name, arity: -2, group: Group::Stream, level: level::COLLECTIONS, ..meta };
    Command { meta, handler: Handler::Container, subcommands }
}

const fn help(handler: ReadFn) -> Command<Handler> {
    let summary = "Lists the subcommands with a description of each.";
    read(
        "help",
        2,
        handler,
        Meta { summary, since: "5.0.0", flags: flag::LOADING | flag::STALE | flag::UNMARKED, ..Meta::BASE },
    )
}

/// The commands on streams.
pub static COMMANDS: &[Command<Handler>] = &[
    write(
        "xack",
        -4,
        pending::xack,
        Meta {
            summary: "Acknowledges entries: removes them from the pending entries of a consumer group.",
            since: "5.0.0",
            complexity: "O(log P) for each ID, with P pending entries",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: UPDATE,
            args: &[KEY, GROUP, IDS],
            ..Meta::BASE
        },
    ),
    write(
        "xackdel",
        -6,
        release::xackdel,
        Meta {
            summary: "Acknowledges entries in a consumer group and deletes them from the stream.",
            since: "8.2.0",
            level: level::NEWER_OPTIONS,
            complexity: DELETE_WORK,
            work: Work::Of(release::delete_steps),
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RW | key::UPDATE | key::DELETE)],
            args: &[KEY, GROUP, CONDITION, ID_LIST],
            ..Meta::BASE
        },
    ),
    write(
        "xadd",
        -5,
        xadd,
        Meta {
            summary: "Appends an entry to a stream, and creates the key if it is missing.",
            since: "5.0.0",
            complexity: "O(1); with a trim, that of XTRIM",
            work: Work::Of(trim_steps),
            flags: flag::DENYOOM | flag::FAST,
            keys: &[KeySpec::one(key::RW | key::UPDATE)
                .notes("UPDATE instead of INSERT because of the optional trimming feature")],
            args: &[
                KEY,
                Arg::word("nomkstream", "NOMKSTREAM").optional().since("6.2.0"),
                REFERENCES,
                Arg::block("trim", TRIM).optional(),
                Arg::one_of("id-selector", &[Arg::word("auto-id", "*"), Arg::string("id")]),
                Arg::block("data", &[Arg::string("field"), Arg::string("value")]).multiple(),
            ],
            tips: &["nondeterministic_output"],
            history: &[
                ("6.2.0", "Added `NOMKSTREAM`, `MINID` and `LIMIT`."),
                ("7.0.0", "Accepts `<ms>-*` as ID."),
                WITH_REFERENCES,
            ],
            wakes: Wakes::Readers,
            ..Meta::BASE
        },
    ),
    write(
        "xautoclaim",
        -6,
        pending::xautoclaim,
        Meta {
            summary: "Transfers pending entries to a consumer if they have been idle for a minimum time, starting at \
                      an ID.",
            since: "6.2.0",
            complexity: "O(N log P) for N entries, with P pending entries",
            work: Work::Of(pending::autoclaim_steps),
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: DELETE,
            args: &[KEY, GROUP, CONSUMER, Arg::string("min-idle-time"), START, COUNT, JUST_ID],
            tips: &["nondeterministic_output"],
            history: &[("7.0.0", "Also returns the IDs of deleted entries, which are no longer pending.")],
            ..Meta::BASE
        },
    ),
    write(
        "xclaim",
        -6,
        pending::xclaim,
        Meta {
            summary: "Transfers pending entries to a consumer.",
            since: "5.0.0",
            complexity: "O(log P) for each ID, with P pending entries",
            work: Work::Arguments,
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: UPDATE,
            args: &[
                KEY,
                GROUP,
                CONSUMER,
                Arg::string("min-idle-time"),
                IDS,
                Arg::int("ms").token("IDLE").optional(),
                Arg::unix_time("unix-time-milliseconds").token("TIME").optional(),
                Arg::int("count").token("RETRYCOUNT").optional(),
                Arg::word("force", "FORCE").optional(),
                JUST_ID,
                Arg::string("lastid").token("LASTID").optional(),
            ],
            tips: &["nondeterministic_output"],
            ..Meta::BASE
        },
    ),
    write(
        "xdel",
        -3,
        xdel,
        Meta {
            summary: "Deletes entries of a stream.",
            since: "5.0.0",
            complexity: "O(log N) for each ID",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: DELETE,
            args: &[KEY, IDS],
            ..Meta::BASE
        },
    ),
    write(
        "xdelex",
        -5,
        release::xdelex,
        Meta {
            summary: "Deletes entries of a stream, with a choice of how to treat references of consumer groups.",
            since: "8.2.0",
            level: level::NEWER_OPTIONS,
            complexity: DELETE_WORK,
            work: Work::Of(release::delete_steps),
            flags: flag::FAST,
            keys: DELETE,
            args: &[KEY, CONDITION, ID_LIST],
            ..Meta::BASE
        },
    ),
    container("xgroup", "Container for commands that manage consumer groups.", XGROUP),
    container("xinfo", "Container for commands that inspect streams.", XINFO),
    read(
        "xlen",
        2,
        xlen,
        Meta {
            summary: "Returns the number of entries in a stream.",
            since: "5.0.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    write(
        "xnack",
        -7,
        release::xnack,
        Meta {
            summary: "Releases pending entries from their consumers, so that others can claim them at once.",
            since: "8.8.0",
            level: level::NEWER_OPTIONS,
            complexity: "O(log P) for each ID, with P pending entries",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: UPDATE,
            args: &[
                KEY,
                GROUP,
                Arg::one_of(
                    "mode",
                    &[Arg::word("silent", "SILENT"), Arg::word("fail", "FAIL"), Arg::word("fatal", "FATAL")],
                ),
                ID_LIST,
                Arg::int("count").token("RETRYCOUNT").optional(),
                Arg::word("force", "FORCE").optional(),
            ],
            ..Meta::BASE
        },
    ),
    read(
        "xpending",
        -3,
        pending::xpending,
        Meta {
            summary: "Returns the pending entries of a consumer group, or a summary of them.",
            since: "5.0.0",
            complexity: "O(N) for N returned entries, or for all pending ones with IDLE; O(C) for the summary of C consumers",
            work: Work::Of(pending::pending_steps),
            keys: READ,
            args: &[
                KEY,
                GROUP,
                Arg::block(
                    "filters",
                    &[
                        Arg::int("min-idle-time").token("IDLE").optional().since("6.2.0"),
                        START,
                        END,
                        Arg::int("count"),
                        CONSUMER.optional(),
                    ],
                )
                .optional(),
            ],
            tips: &["nondeterministic_output"],
            history: &[("6.2.0", "Added `IDLE` and exclusive ranges.")],
            ..Meta::BASE
        },
    ),
    read(
        "xrange",
        -4,
        xrange,
        Meta {
            summary: "Returns the entries between two IDs.",
            since: "5.0.0",
            complexity: "O(log N + M) for M returned entries",
            work: Work::Of(range_steps),
            keys: READ,
            args: &[KEY, START, END, COUNT],
            history: &[("6.2.0", "Added exclusive ranges.")],
            ..Meta::BASE
        },
    ),
    read(
        "xread",
        -4,
        read::xread,
        Meta {
            summary: "Returns the entries after an ID from one or more streams; can wait for new entries.",
            since: "5.0.0",
            complexity: "O(log N + M) for each stream with M returned entries",
            work: Work::Of(read::read_steps),
            flags: flag::BLOCKING,
            keys: &[streams(1)],
            args: &[COUNT, BLOCK, STREAMS],
            ..Meta::BASE
        },
    ),
    write(
        "xreadgroup",
        -7,
        read::xreadgroup,
        Meta {
            summary: "Returns new or pending entries to a consumer of a group; can wait for new entries.",
            since: "5.0.0",
            complexity: "O(M log P) for M returned entries, with P pending entries; `CLAIM` adds O(P)",
            work: Work::Of(read::read_steps),
            flags: flag::BLOCKING | flag::RETURNS_VALUE,
            keys: &[streams(4)],
            args: &[
                Arg::block("group-block", &[GROUP, CONSUMER]).token("GROUP"),
                COUNT,
                BLOCK,
                Arg::int("min-idle-time").token("CLAIM").optional().since("8.4.0"),
                Arg::word("noack", "NOACK").optional(),
                STREAMS,
            ],
            keywords: Keywords::AfterGroup,
            ..Meta::BASE
        },
    ),
    read(
        "xrevrange",
        -4,
        xrevrange,
        Meta {
            summary: "Returns the entries between two IDs in reverse order.",
            since: "5.0.0",
            complexity: "O(log N + M) for M returned entries",
            work: Work::Of(range_steps),
            keys: READ,
            args: &[KEY, END, START, COUNT],
            history: &[("6.2.0", "Added exclusive ranges.")],
            ..Meta::BASE
        },
    ),
    write(
        "xsetid",
        -3,
        xsetid,
        Meta {
            summary: "Sets the last ID and the counters of a stream.",
            since: "5.0.0",
            flags: flag::DENYOOM | flag::FAST,
            keys: UPDATE,
            args: &[
                KEY,
                Arg::string("last-id"),
                Arg::int("entries-added").token("ENTRIESADDED").optional().since("7.0.0"),
                Arg::string("max-deleted-id").token("MAXDELETEDID").optional().since("7.0.0"),
            ],
            history: &[("7.0.0", "Added the `entries_added` and `max_deleted_entry_id` arguments.")],
            ..Meta::BASE
        },
    ),
    write(
        "xtrim",
        -4,
        xtrim,
        Meta {
            summary: "Deletes entries from the beginning of a stream.",
            since: "5.0.0",
            complexity: "O(log N); with `~`, `DELREF` or `ACKED`, O(M) for M visited entries",
            work: Work::Of(trim_steps),
            keys: DELETE,
            args: &[KEY, Arg::block("trim", TRIM), REFERENCES],
            tips: &["nondeterministic_output"],
            history: &[("6.2.0", "Added `MINID` and `LIMIT`."), WITH_REFERENCES],
            ..Meta::BASE
        },
    ),
];

static XGROUP: &[Command<Handler>] = &[
    write(
        "create",
        -5,
        groups::create,
        Meta {
            summary: "Creates a consumer group.",
            since: "5.0.0",
            flags: flag::DENYOOM,
            keys: &[KeySpec::at(2, key::RW | key::INSERT)],
            args: &[KEY, GROUP, GROUP_START, Arg::word("mkstream", "MKSTREAM").optional(), ENTRIES_READ],
            history: &[("7.0.0", "Added the `entries_read` argument.")],
            ..Meta::BASE
        },
    ),
    write(
        "createconsumer",
        5,
        groups::create_consumer,
        Meta {
            summary: "Creates a consumer in a group.",
            since: "6.2.0",
            flags: flag::DENYOOM,
            keys: &[KeySpec::at(2, key::RW | key::INSERT)],
            args: &[KEY, GROUP, CONSUMER],
            ..Meta::BASE
        },
    ),
    write(
        "delconsumer",
        5,
        groups::remove_consumer,
        Meta {
            summary: "Deletes a consumer and its pending entries.",
            since: "5.0.0",
            complexity: "O(N log P) for its N pending entries, with P pending entries in the group",
            work: Work::Of(groups::remove_consumer_steps),
            keys: &[KeySpec::at(2, key::RW | key::DELETE)],
            args: &[KEY, GROUP, CONSUMER],
            ..Meta::BASE
        },
    ),
    write(
        "destroy",
        4,
        groups::destroy,
        Meta {
            summary: "Deletes a consumer group with its consumers and pending entries.",
            since: "5.0.0",
            complexity: "O(log P) with P pending entries",
            work: Work::Arguments,
            keys: &[KeySpec::at(2, key::RW | key::DELETE)],
            args: &[KEY, GROUP],
            wakes: Wakes::Readers,
            ..Meta::BASE
        },
    ),
    help(info::group_help),
    write(
        "setid",
        -5,
        groups::setid,
        Meta {
            summary: "Sets the last delivered ID of a consumer group.",
            since: "5.0.0",
            keys: &[KeySpec::at(2, key::RW | key::UPDATE)],
            args: &[
                KEY,
                GROUP,
                GROUP_START,
                Arg::int("entriesread").display("entries-read").token("ENTRIESREAD").optional(),
            ],
            history: &[("7.0.0", "Added the `entries_read` argument.")],
            ..Meta::BASE
        },
    ),
];

static XINFO: &[Command<Handler>] = &[
    read(
        "consumers",
        4,
        info::consumers,
        Meta {
            summary: "Lists the consumers of a group.",
            since: "5.0.0",
            complexity: "O(C) for C consumers",
            work: Work::Arguments,
            keys: &[KeySpec::at(2, key::RO | key::ACCESS)],
            args: &[KEY, GROUP],
            tips: &["nondeterministic_output"],
            history: &[("7.2.0", "Added the `inactive` field.")],
            ..Meta::BASE
        },
    ),
    read(
        "groups",
        3,
        info::groups,
        Meta {
            summary: "Lists the consumer groups of a stream.",
            since: "5.0.0",
            complexity: "O(G) for G groups",
            work: Work::Arguments,
            keys: &[KeySpec::at(2, key::RO | key::ACCESS)],
            args: &[KEY],
            history: &[("7.0.0", "Added the `entries-read` and `lag` fields.")],
            ..Meta::BASE
        },
    ),
    help(info::help),
    read(
        "stream",
        -3,
        info::stream,
        Meta {
            summary: "Describes a stream.",
            since: "5.0.0",
            complexity: "O(1); O(N) with FULL for N entries and pending entries",
            work: Work::Of(info::stream_steps),
            keys: &[KeySpec::at(2, key::RO | key::ACCESS)],
            args: &[KEY, Arg::block("full-block", &[Arg::word("full", "FULL"), COUNT]).optional()],
            history: &[
                ("6.0.0", "Added the `FULL` modifier."),
                (
                    "7.0.0",
                    "Added the `max-deleted-entry-id`, `entries-added`, `recorded-first-entry-id`, `entries-read` and `lag` \
                     fields.",
                ),
                ("7.2.0", "Added the `active-time` field, and changed the meaning of `seen-time`."),
            ],
            ..Meta::BASE
        },
    ),
];
