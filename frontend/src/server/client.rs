//! Table rows of the CLIENT subcommands. The session runs them, like those in `connection`.

use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

use crate::dispatch::{ServerHandler, SessionOp};

const TYPES: &[Arg] = &[
    Arg::word("normal", "normal"),
    Arg::word("master", "master").since("3.2.0"),
    Arg::word("primary", "primary").since("8.0.0"),
    Arg::word("slave", "slave"),
    Arg::word("replica", "replica").since("5.0.0"),
    Arg::word("pubsub", "pubsub"),
];

/// The filters of KILL and LIST. Versions from 8.0 on are those of Valkey.
const FILTERS: &[Arg] = &[
    Arg::int("client-id").token("ID").multiple().since("2.8.12"),
    Arg::one_of("client-type", TYPES).token("TYPE").since("2.8.12"),
    Arg::string("username").token("USER"),
    Arg::string("addr").token("ADDR").display("ip:port"),
    Arg::string("laddr").token("LADDR").display("ip:port").since("6.2.0"),
    Arg::one_of("skipme", &[Arg::word("yes", "YES"), Arg::word("no", "NO")]).token("SKIPME"),
    Arg::int("maxage").token("MAXAGE").since("7.4.0"),
    Arg::int("idle").token("IDLE").since("9.0.0"),
    Arg::int("db").token("DB").since("9.0.0"),
    Arg::string("ip").token("IP").since("9.0.0"),
    Arg::string("name").token("NAME").since("9.0.0"),
    Arg::string("lib-name").token("LIB-NAME").since("9.0.0"),
    Arg::string("lib-ver").token("LIB-VER").since("9.0.0"),
    Arg::string("flags").token("FLAGS").since("9.0.0"),
    Arg::string("capa").token("CAPA").since("9.0.0"),
    Arg::int("not-client-id").token("NOT-ID").multiple().since("9.0.0"),
    Arg::one_of("not-client-type", TYPES).token("NOT-TYPE").since("9.0.0"),
    Arg::int("not-db").token("NOT-DB").since("9.0.0"),
    Arg::string("not-username").token("NOT-USER").since("9.0.0"),
    Arg::string("not-addr").token("NOT-ADDR").since("9.0.0"),
    Arg::string("not-laddr").token("NOT-LADDR").since("9.0.0"),
    Arg::string("not-ip").token("NOT-IP").since("9.0.0"),
    Arg::string("not-name").token("NOT-NAME").since("9.0.0"),
    Arg::string("not-lib-name").token("NOT-LIB-NAME").since("9.0.0"),
    Arg::string("not-lib-ver").token("NOT-LIB-VER").since("9.0.0"),
    Arg::string("not-flags").token("NOT-FLAGS").since("9.0.0"),
    Arg::string("not-capa").token("NOT-CAPA").since("9.0.0"),
];
const MORE_FILTERS: (&str, &str) = ("9.0.0", "Accepts the filters of Valkey, most of them also with `NOT-`.");

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "client",
        summary: "Container for client connection commands.",
        since: "2.4.0",
        group: Group::Connection,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "caching",
                summary: "Enables or disables tracking for the keys of the next command.",
                since: "6.0.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("mode", &[Arg::word("yes", "YES"), Arg::word("no", "NO")])],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientCaching),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getname",
                summary: "Returns the name of this connection.",
                since: "2.6.9",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientGetName),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getredir",
                summary: "Returns the id of the connection that receives this connection's invalidation messages.",
                since: "6.0.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientGetRedir),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "5.0.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientHelp),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "id",
                summary: "Returns the id of this connection.",
                since: "5.0.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientId),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "info",
                summary: "Returns this connection's line of CLIENT LIST.",
                since: "6.2.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientInfo),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "kill",
                summary: "Closes the connections that match the filters.",
                since: "2.4.0",
                group: Group::Connection,
                complexity: "O(N) with N the number of connections",
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of(
                    "filter",
                    &[Arg::string("old-format").display("ip:port"), Arg::one_of("new-format", FILTERS).multiple()],
                )],
                history: &[
                    ("2.8.12", "Accepts filters, among them `ID`."),
                    ("3.2.0", "`TYPE` accepts `master`."),
                    ("5.0.0", "`TYPE` accepts `replica` as another name for `slave`."),
                    ("6.2.0", "Accepts the filter `LADDR`."),
                    ("7.4.0", "Accepts the filter `MAXAGE`."),
                    MORE_FILTERS,
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientKill),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "list",
                summary: "Lists the open client connections.",
                since: "2.4.0",
                group: Group::Connection,
                complexity: "O(N) with N the number of connections",
                arity: -2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("filter", FILTERS).optional().multiple()],
                tips: &["nondeterministic_output"],
                history: &[
                    ("2.8.12", "Returns the field `id`."),
                    ("5.0.0", "Accepts the filter `TYPE`."),
                    ("6.0.0", "Returns the field `user`."),
                    ("6.2.0", "Returns `argv-mem`, `tot-mem`, `laddr` and `redir`; accepts the filter `ID`."),
                    ("7.0.0", "Returns the fields `resp`, `multi-mem`, `rbs` and `rbp`."),
                    ("7.0.3", "Returns the field `ssub`."),
                    MORE_FILTERS,
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientList),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "no-evict",
                summary: "Enables or disables the exemption of this connection from client eviction.",
                since: "7.0.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("enabled", &[Arg::word("on", "ON"), Arg::word("off", "OFF")])],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientNoEvict),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "no-touch",
                summary: "Succeeds without effect: reads never reset a key's idle time.",
                since: "7.2.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("enabled", &[Arg::word("on", "ON"), Arg::word("off", "OFF")])],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientNoTouch),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "pause",
                summary: "Suspends the commands of all clients for a number of milliseconds.",
                since: "3.0.0",
                group: Group::Connection,
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[
                    Arg::int("timeout"),
                    Arg::one_of("mode", &[Arg::word("write", "WRITE"), Arg::word("all", "ALL")])
                        .optional()
                        .since("6.2.0"),
                ],
                history: &[("6.2.0", "Accepts the modes `WRITE` and `ALL`.")],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientPause),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "reply",
                summary: "Enables or disables replies to this connection.",
                since: "3.2.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of(
                    "action",
                    &[Arg::word("on", "ON"), Arg::word("off", "OFF"), Arg::word("skip", "SKIP")],
                )],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientReply),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "setinfo",
                summary: "Records the name or version of the client library.",
                since: "7.2.0",
                group: Group::Connection,
                arity: 4,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::one_of(
                    "attr",
                    &[Arg::string("libname").token("lib-name"), Arg::string("libver").token("lib-ver")],
                )],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientSetInfo),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "setname",
                summary: "Sets the name of this connection.",
                since: "2.6.9",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[Arg::string("connection-name")],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientSetName),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "tracking",
                summary: "Enables or disables invalidation messages for client-side caching.",
                since: "6.0.0",
                group: Group::Connection,
                complexity: "O(1), and O(N) with N prefixes given",
                arity: -3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[
                    Arg::one_of("status", &[Arg::word("on", "ON"), Arg::word("off", "OFF")]),
                    Arg::int("client-id").token("REDIRECT").optional(),
                    Arg::string("prefix").token("PREFIX").optional().multiple_token(),
                    Arg::word("BCAST", "BCAST").optional(),
                    Arg::word("OPTIN", "OPTIN").optional(),
                    Arg::word("OPTOUT", "OPTOUT").optional(),
                    Arg::word("NOLOOP", "NOLOOP").optional(),
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientTracking),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "trackinginfo",
                summary: "Returns the client-side caching settings of this connection.",
                since: "6.2.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientTrackingInfo),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "unblock",
                summary: "Unblocks a connection that waits in a blocking command.",
                since: "5.0.0",
                group: Group::Connection,
                complexity: "O(log N) with N the number of connections",
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                args: &[
                    Arg::int("client-id"),
                    Arg::one_of("unblock-type", &[Arg::word("timeout", "TIMEOUT"), Arg::word("error", "ERROR")])
                        .optional(),
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientUnblock),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "unpause",
                summary: "Resumes the clients that CLIENT PAUSE suspended.",
                since: "6.2.0",
                group: Group::Connection,
                complexity: "O(N) with N the number of paused connections",
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Session(SessionOp::ClientUnpause),
            subcommands: &[],
        },
    ],
}];
