//! Table rows of the commands that the session runs itself, because they change the state of the connection.

use quorate_keyspace::spec::{Arg, Command, Deprecated, Group, KeySpec, Meta, acl, flag, key};

use crate::dispatch::{ServerHandler, SessionOp};
use crate::server::{conditions, secrets};

/// The flags of AUTH and HELLO, which a client can send in any state of the server.
const LOGIN_FLAGS: u32 = flag::NOSCRIPT
    | flag::LOADING
    | flag::STALE
    | flag::FAST
    | flag::NO_AUTH
    | flag::ALLOW_BUSY
    | flag::IGNORES_PAUSE
    | flag::SENTINEL;

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta {
            name: "asking",
            summary: "Marks the next command as following an -ASK redirection.",
            since: "3.0.0",
            group: Group::Cluster,
            arity: 1,
            flags: flag::FAST,
            acl: acl::CONNECTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Asking),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "auth",
            summary: "Authenticates the connection.",
            group: Group::Connection,
            complexity: "O(N) with N the number of passwords of the user",
            arity: -2,
            flags: LOGIN_FLAGS,
            acl: acl::CONNECTION,
            args: &[Arg::string("username").optional().since("6.0.0"), Arg::string("password")],
            history: &[("6.0.0", "Accepts a user name before the password.")],
            redact: Some(secrets::all_from::<1>),
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Auth),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "discard",
            summary: "Discards the queued commands of the transaction.",
            since: "2.0.0",
            group: Group::Transactions,
            complexity: "O(N) with N the number of queued commands",
            arity: 1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST | flag::ALLOW_BUSY,
            acl: acl::TRANSACTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Discard),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "echo",
            summary: "Returns its argument.",
            group: Group::Connection,
            arity: 2,
            flags: flag::LOADING | flag::STALE | flag::FAST,
            acl: acl::CONNECTION,
            args: &[Arg::string("message")],
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Echo),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "exec",
            summary: "Executes the queued commands of the transaction, if all conditions hold.",
            since: "1.2.0",
            group: Group::Transactions,
            complexity: "O(1) for each condition, and the complexity of the queued commands",
            arity: -1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SKIP_SLOWLOG,
            acl: acl::TRANSACTION,
            keys: conditions::KEYS,
            find_keys: Some(conditions::find_keys),
            args: conditions::ARGS,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Exec),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "hello",
            summary: "Selects the protocol version; optionally authenticates and names the connection.",
            since: "6.0.0",
            group: Group::Connection,
            arity: -1,
            flags: LOGIN_FLAGS,
            acl: acl::CONNECTION,
            args: &[Arg::block(
                "arguments",
                &[
                    Arg::int("protover"),
                    Arg::block("auth", &[Arg::string("username"), Arg::string("password")]).token("AUTH").optional(),
                    Arg::string("clientname").token("SETNAME").optional(),
                ],
            )
            .optional()],
            history: &[("6.2.0", "The protocol version is optional; without it the reply describes the connection.")],
            redact: Some(secrets::hello),
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Hello),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "multi",
            summary: "Starts a transaction: the following commands are queued until EXEC.",
            since: "1.2.0",
            group: Group::Transactions,
            arity: 1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST | flag::ALLOW_BUSY,
            acl: acl::TRANSACTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Multi),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "ping",
            summary: "Returns PONG, or the argument if there is one.",
            group: Group::Connection,
            arity: -1,
            flags: flag::FAST,
            acl: acl::CONNECTION,
            args: &[Arg::string("message").optional()],
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Ping),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "quit",
            summary: "Closes this connection.",
            group: Group::Connection,
            arity: -1,
            flags: flag::ALLOW_BUSY
                | flag::NOSCRIPT
                | flag::LOADING
                | flag::STALE
                | flag::FAST
                | flag::NO_AUTH
                | flag::SENTINEL,
            acl: acl::CONNECTION,
            deprecated: Some(Deprecated { since: "7.2.0", replaced_by: "closing the connection" }),
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Quit),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "readonly",
            summary: "Allows followers to serve this connection's reads, which may then be stale.",
            since: "3.0.0",
            group: Group::Cluster,
            arity: 1,
            flags: flag::FAST | flag::LOADING | flag::STALE,
            acl: acl::CONNECTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::ReadOnly),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "readwrite",
            summary: "Reverts READONLY: the leader serves this connection's reads again.",
            since: "3.0.0",
            group: Group::Cluster,
            arity: 1,
            flags: flag::FAST | flag::LOADING | flag::STALE,
            acl: acl::CONNECTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::ReadWrite),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "reset",
            summary: "Resets this connection to its initial state.",
            since: "6.2.0",
            group: Group::Connection,
            arity: 1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST | flag::NO_AUTH | flag::ALLOW_BUSY,
            acl: acl::CONNECTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Reset),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "select",
            summary: "Selects the database for this connection.",
            group: Group::Connection,
            arity: 2,
            flags: flag::LOADING | flag::STALE | flag::FAST | flag::IGNORES_PAUSE,
            acl: acl::CONNECTION,
            args: &[Arg::int("index")],
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Select),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "unwatch",
            summary: "Stops watching all keys.",
            since: "2.2.0",
            group: Group::Transactions,
            arity: 1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST | flag::ALLOW_BUSY,
            acl: acl::TRANSACTION,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Unwatch),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "watch",
            summary: "Watches keys: the next EXEC aborts if one of them has changed.",
            since: "2.2.0",
            group: Group::Transactions,
            complexity: "O(1) for each key",
            arity: -2,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST | flag::ALLOW_BUSY,
            acl: acl::TRANSACTION,
            keys: &[KeySpec::range(1, -1, 1, key::RO)],
            args: &[Arg::key("key", 0).multiple()],
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Watch),
        subcommands: &[],
    },
];
