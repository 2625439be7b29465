//! CLIENT: commands about connections. Their handlers see the state of the calling connection ([`ClientCx`]).

mod filter;
mod pause;
mod peers;
mod tracking;

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_keyspace::args::is;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::{self, Level};
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::Proto;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};
use quorate_raft::MemberId;
use tokio::time::Instant;

use self::filter::{Filter, Purpose};
pub use self::peers::serve_peers;
use crate::connection::registry::Maintenance;
use crate::connection::state::{IdempotencyKey, ReplyMode};
use crate::context::Shared;
use crate::dispatch::{ClientCx, ServerHandler};
use crate::remote::{OtherMembers, Request};

/// Rejects names that would break the format of CLIENT LIST.
pub(crate) fn check_name(name: &[u8]) -> Result<(), CmdError> {
    check_printable(name, "Client names cannot contain spaces, newlines or special characters.")
}

fn check_printable(text: &[u8], refusal: &str) -> Result<(), CmdError> {
    if text.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        return Ok(());
    }
    Err(CmdError::new(format!("ERR {refusal}")))
}

fn parse_yes_no(arg: &[u8], yes: &str, no: &str) -> Result<bool, CmdError> {
    if is(arg, yes) {
        Ok(true)
    } else if is(arg, no) {
        Ok(false)
    } else {
        Err(CmdError::SYNTAX)
    }
}

/// Redis quotes the subcommand as the client has written it.
fn at_most_two(cx: &ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    if args.len() > 2 { Err(CmdError::subcommand_syntax("CLIENT", &cx.request[1])) } else { Ok(()) }
}

fn id(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    cx.out.int(cx.client.id as i64);
    Ok(())
}

fn get_name(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    let name = cx.client.view().name;
    cx.out.bulk_or_null(Some(name.as_bytes()).filter(|name| !name.is_empty()));
    Ok(())
}

fn set_name(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    check_name(&args[0])?;
    cx.client.update(|view| view.name = String::from_utf8_lossy(&args[0]).into_owned());
    cx.out.ok();
    Ok(())
}

fn info(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    cx.out.verbatim("txt", format!("{}\n", cx.client.line(Instant::now())).as_bytes());
    Ok(())
}

fn no_evict(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let on = parse_yes_no(&args[0], "on", "off")?;
    cx.client.update(|view| view.no_evict = on);
    cx.out.ok();
    Ok(())
}

fn no_touch(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let on = parse_yes_no(&args[0], "on", "off")?;
    cx.shared.check_level_known()?;
    cx.client.update(|view| view.no_touch = on);
    cx.state.no_touch = on && cx.shared.ready().is_some_and(|groups| groups.level() >= level::EVICTION);
    cx.out.ok();
    Ok(())
}

/// Validates the argument of CLIENT IDEMPOTENCY-KEY.
pub(crate) fn idempotency_key(key: &[u8], level: Level) -> Result<IdempotencyKey, CmdError> {
    if level < level::IDEMPOTENCY_KEYS {
        return Err(CmdError::fixed("ERR not all members run a version that supports idempotency keys: upgrade them"));
    }
    if !(1..=256).contains(&key.len()) {
        return Err(CmdError::fixed("ERR an idempotency key must have 1 to 256 bytes"));
    }
    Ok(IdempotencyKey::Given(Bytes::copy_from_slice(key)))
}

fn set_idempotency_key(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    cx.state.idempotency_key = Some(IdempotencyKey::Refused);
    cx.shared.check_level_known()?;
    cx.state.idempotency_key = Some(idempotency_key(&args[0], cx.shared.level())?);
    cx.out.ok();
    Ok(())
}

/// As in Valkey, unknown capabilities are ignored.
fn capabilities(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    cx.state.follows_redirects |= args.iter().any(|capability| is(capability, "redirect"));
    cx.client.update(|view| view.follows_redirects = cx.state.follows_redirects);
    cx.out.ok();
    Ok(())
}

fn maintenance(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    // A member has one address for clients, whatever its kind.
    const ADDRESSES: [&str; 4] = ["internal-ip", "internal-fqdn", "external-ip", "external-fqdn"];
    let on = parse_yes_no(&args[0], "on", "off")?;
    let wanted = match &args[1..] {
        [] => Maintenance::WithAddress,
        [option, _] if !is(option, "moving-endpoint-type") => return Err(CmdError::SYNTAX),
        [_, kind] if is(kind, "none") => Maintenance::WithoutAddress,
        [_, kind] if ADDRESSES.iter().any(|known| is(kind, known)) => Maintenance::WithAddress,
        _ => return Err(CmdError::SYNTAX),
    };
    if on && cx.state.proto != Proto::Resp3 {
        return Err(CmdError::fixed("ERR maintenance notifications are pushes: switch to RESP3 with HELLO 3 first"));
    }
    if on {
        cx.client.mailbox.open();
    }
    cx.client.update(|view| view.maintenance = on.then_some(wanted));
    cx.out.ok();
    Ok(())
}

/// The other members that have any of these clients.
async fn owners(shared: &Shared, clients: BTreeSet<u64>) -> Result<Vec<MemberId>, CmdError> {
    if clients.is_empty() {
        return Ok(Vec::new());
    }
    match shared.router_at(level::REMOTE_CLIENTS)? {
        Some(router) => OtherMembers(router.primary()).owners(clients).await,
        None => Ok(Vec::new()),
    }
}

/// Sends CLIENT KILL or CLIENT UNBLOCK to the other members that have any of these clients. Returns the number of
/// clients that it has affected.
async fn run_on_owners(shared: &Shared, clients: BTreeSet<u64>, request: &Request) -> Result<u64, CmdError> {
    let mut affected = 0;
    for member in owners(shared, clients).await? {
        affected += OtherMembers(shared.groups().primary()).count(member, request).await?;
    }
    Ok(affected)
}

async fn unblock(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    at_most_two(cx, args)?;
    let with_error = match args.get(1) {
        None => false,
        Some(reason) if is(reason, "timeout") => false,
        Some(reason) if is(reason, "error") => true,
        Some(_) => return Err(CmdError::fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let id = parse_int(&args[0]).ok_or(CmdError::NOT_INTEGER)?;
    let unblocked = match (cx.shared.clients.get(id), u64::try_from(id)) {
        (Some(client), _) => client.blocking.unblock(with_error).await,
        (None, Ok(client)) => {
            run_on_owners(cx.shared, [client].into(), &Request::Unblock { client, with_error }).await? > 0
        }
        (None, Err(_)) => false,
    };
    cx.out.int(i64::from(unblocked));
    Ok(())
}

fn set_info(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let (attribute, value) = (&args[0], &args[1]);
    let text = String::from_utf8_lossy(value).into_owned();
    let name = String::from_utf8_lossy(attribute).into_owned();
    let refusal = format!("{name} cannot contain spaces, newlines or special characters.");
    if is(attribute, "lib-name") {
        check_printable(value, &refusal)?;
        cx.client.update(|view| view.lib_name = text);
    } else if is(attribute, "lib-ver") {
        check_printable(value, &refusal)?;
        cx.client.update(|view| view.lib_ver = text);
    } else {
        return Err(CmdError::new(format!("ERR Unrecognized option '{name}'")));
    }
    cx.out.ok();
    Ok(())
}

fn list(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let filter = Filter::parse(args, Purpose::List, &cx.shared.accounts().users, cx.shared.databases())?;
    let now = Instant::now();
    let mut text = String::new();
    for client in filter.select(&cx.shared.clients, cx.client.id, now) {
        text.push_str(&client.line(now));
        text.push('\n');
    }
    cx.out.verbatim("txt", text.as_bytes());
    Ok(())
}

/// Anybody who reaches a Sentinel port without a password could otherwise keep all clients from finding the leader.
fn may_disturb_others(cx: &ClientCx<'_>) -> Result<(), CmdError> {
    if cx.shared.is_anonymous(cx.client) {
        return Err(CmdError::fixed(
            "ERR this subcommand needs a password on this port, and nothing was changed: authenticate as a user that may run \
             SENTINEL, or set 'sentinel-requirepass'",
        ));
    }
    Ok(())
}

async fn kill(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    may_disturb_others(cx)?;
    let old_form = args.len() == 1;
    let filter = match args {
        [addr] => Filter::of_addr(addr),
        more => Filter::parse(more, Purpose::Kill, &cx.shared.accounts().users, cx.shared.databases())?,
    };

    // Only an id reaches beyond this member. The other members come first, because the search for them may fail.
    let unknown_ids = filter.unknown_ids(&cx.shared.clients);
    let killed_elsewhere = run_on_owners(cx.shared, unknown_ids, &Request::Kill(args.to_vec())).await?;

    let doomed = filter.select(&cx.shared.clients, cx.client.id, Instant::now());
    for client in &doomed {
        if client.id == cx.client.id {
            // The reply is still sent.
            cx.state.closing = true;
        } else {
            client.kill();
        }
    }
    match (old_form, doomed.is_empty()) {
        (true, true) => return Err(CmdError::fixed("ERR No such client")),
        (true, false) => cx.out.ok(),
        (false, _) => cx.out.len(doomed.len() + killed_elsewhere as usize),
    }
    Ok(())
}

fn reply_mode(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let word = &args[0];
    if is(word, "on") {
        cx.state.reply = ReplyMode::On;
        cx.out.ok();
    } else if is(word, "off") {
        cx.state.reply = ReplyMode::Off;
    } else if is(word, "skip") {
        if cx.state.reply != ReplyMode::Off {
            cx.state.reply = ReplyMode::SkipNext;
        }
    } else {
        return Err(CmdError::SYNTAX);
    }
    Ok(())
}

fn help(cx: &mut ClientCx<'_>, _args: &[Bytes]) -> Result<(), CmdError> {
    cx.out.help(
        "CLIENT",
        &[
            "CACHING (YES|NO)",
            "    Enable or disable tracking for the keys of the next command.",
            "CAPA <capability> [...]",
            "    With REDIRECT, followers reply with -REDIRECT instead of forwarding commands.",
            "GETNAME",
            "    Return the name of this connection.",
            "GETREDIR",
            "    Return the id of the connection that receives the invalidation messages.",
            "ID",
            "    Return the id of this connection.",
            "IDEMPOTENCY-KEY <key>",
            "    Make the next write, script or transaction run at most once, however often it is sent with <key>.",
            "INFO",
            "    Return this connection's line of CLIENT LIST.",
            "KILL (<ip:port> | <filter> <value> ...)",
            "    Close the connections that match all filters: ID, TYPE, USER, ADDR, LADDR, IP, NAME, LIB-NAME,",
            "    LIB-VER, DB, FLAGS and CAPA, each also with the prefix NOT-, and MAXAGE, IDLE and SKIPME.",
            "LIST [<filter> <value> ...]",
            "    List the open client connections, one per line. The filters are those of KILL.",
            "MAINT_NOTIFICATIONS (ON|OFF) [MOVING-ENDPOINT-TYPE <type>]",
            "    Enable or disable pushes about transfers of leadership and planned stops.",
            "NO-EVICT (ON|OFF)",
            "    Exempt this connection from client eviction.",
            "NO-TOUCH (ON|OFF)",
            "    Do not count the reads of this connection as uses of their keys.",
            "PAUSE <milliseconds> [WRITE|ALL]",
            "    Suspend the commands of all clients.",
            "REPLY (ON|OFF|SKIP)",
            "    Enable or disable replies to this connection.",
            "SETINFO (LIB-NAME|LIB-VER) <value>",
            "    Record the name or version of the client library.",
            "SETNAME <name>",
            "    Set the name of this connection.",
            "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
            "    Enable or disable invalidation messages for client-side caching.",
            "TRACKINGINFO",
            "    Return the client-side caching settings of this connection.",
            "UNBLOCK <id> [TIMEOUT|ERROR]",
            "    Unblock a connection that waits in a blocking command.",
            "UNPAUSE",
            "    Resume the clients that PAUSE suspended.",
        ],
    );
    Ok(())
}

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
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("mode", &[Arg::word("yes", "YES"), Arg::word("no", "NO")])],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(tracking::caching),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "capa",
                summary: "Declares capabilities of the client: with `redirect`, followers reply with -REDIRECT.",
                since: "8.0.0",
                group: Group::Connection,
                arity: -3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::IGNORES_PAUSE,
                acl: acl::CONNECTION,
                args: &[Arg::string("capability").multiple()],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(capabilities),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getname",
                summary: "Returns the name of this connection.",
                since: "2.6.9",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Client(get_name),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getredir",
                summary: "Returns the id of the connection that receives this connection's invalidation messages.",
                since: "6.0.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Client(tracking::get_redirect),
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
            handler: ServerHandler::Client(help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "id",
                summary: "Returns the id of this connection.",
                since: "5.0.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Client(id),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "idempotency-key",
                summary: "Makes the next write, script or transaction run at most once, however often it is sent.",
                since: "7.2.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT,
                acl: acl::CONNECTION,
                args: &[Arg::string("idempotency-key")],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(set_idempotency_key),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "info",
                summary: "Returns this connection's line of CLIENT LIST.",
                since: "6.2.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(info),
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
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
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
            handler: ServerHandler::ClientLater(|cx, args| Box::pin(kill(cx, args))),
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
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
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
            handler: ServerHandler::Client(list),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "maint_notifications",
                summary: "Enables or disables pushes about transfers of leadership and planned stops.",
                since: "8.0.0",
                group: Group::Connection,
                arity: -3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::IGNORES_PAUSE,
                acl: acl::CONNECTION,
                args: &[
                    Arg::one_of("enabled", &[Arg::word("on", "ON"), Arg::word("off", "OFF")]),
                    Arg::string("type").token("MOVING-ENDPOINT-TYPE").optional(),
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(maintenance),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "no-evict",
                summary: "Enables or disables the exemption of this connection from client eviction.",
                since: "7.0.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[Arg::one_of("enabled", &[Arg::word("on", "ON"), Arg::word("off", "OFF")])],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(no_evict),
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
            handler: ServerHandler::Client(no_touch),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "pause",
                summary: "Suspends the commands of all clients for a number of milliseconds.",
                since: "3.0.0",
                group: Group::Connection,
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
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
            handler: ServerHandler::ClientLater(|cx, args| Box::pin(pause::begin(cx, args))),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "reply",
                summary: "Enables or disables replies to this connection.",
                since: "3.2.0",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[Arg::one_of(
                    "action",
                    &[Arg::word("on", "ON"), Arg::word("off", "OFF"), Arg::word("skip", "SKIP")],
                )],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(reply_mode),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "setinfo",
                summary: "Records the name or version of the client library.",
                since: "7.2.0",
                group: Group::Connection,
                arity: 4,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::IGNORES_PAUSE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[Arg::one_of(
                    "attr",
                    &[Arg::string("libname").token("lib-name"), Arg::string("libver").token("lib-ver")],
                )],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(set_info),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "setname",
                summary: "Sets the name of this connection.",
                since: "2.6.9",
                group: Group::Connection,
                arity: 3,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::IGNORES_PAUSE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[Arg::string("connection-name")],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Client(set_name),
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
            handler: ServerHandler::ClientLater(|cx, args| Box::pin(tracking::set(cx, args))),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "trackinginfo",
                summary: "Returns the client-side caching settings of this connection.",
                since: "6.2.0",
                group: Group::Connection,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::Client(tracking::info),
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
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::SENTINEL,
                acl: acl::CONNECTION,
                args: &[
                    Arg::int("client-id"),
                    Arg::one_of("unblock-type", &[Arg::word("timeout", "TIMEOUT"), Arg::word("error", "ERROR")])
                        .optional(),
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::ClientLater(|cx, args| Box::pin(unblock(cx, args))),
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
                flags: flag::ADMIN
                    | flag::NOSCRIPT
                    | flag::LOADING
                    | flag::STALE
                    | flag::IGNORES_PAUSE
                    | flag::SENTINEL,
                acl: acl::CONNECTION,
                ..Meta::BASE
            },
            handler: ServerHandler::ClientLater(|cx, args| Box::pin(pause::end(cx, args))),
            subcommands: &[],
        },
    ],
}];
