//! SITE: the requests of other sites. Any member accepts them, because an outline is enough to validate them.
//!
//! Invariant: nothing reaches the log before the token is checked. The list of sites decides where members connect.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_common::hub::Message;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::sites::compare::Query;
use quorate_keyspace::sites::{Reply, Site, Sites, Step, reads};
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};
use quorate_keyspace::{View, steps};
use quorate_shard::shard::executor::Executor;

use super::secrets;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

const WRONG_TOKEN: CmdError = CmdError::fixed(
    "ERR the token is wrong, or the tenant is not a site; nothing was changed. Check the token, and that the address is \
     the tenant's port",
);
const OTHER_SITE: CmdError = CmdError::fixed(
    "ERR the request is meant for another site; nothing was changed. Check the addresses with `quorate site status`",
);
const BAD_LIST: CmdError = CmdError::fixed("ERR the list of sites is damaged; nothing was changed. Send it again");
/// More than any real list of sites or of reads needs.
const LIST_BYTES: usize = 4 << 20;

/// An outline with all committed changes.
async fn latest_outline(executor: &Executor) -> Result<View, CmdError> {
    const BEHIND: CmdError = CmdError::fixed(
        "TRYAGAIN this member lags behind its leader; nothing was changed. Retry, or use another member",
    );
    let latest = executor.catch_up().await?;
    Some(executor.engine().known(View::outline)).filter(|outline| outline.revision() >= latest).ok_or(BEHIND)
}

fn authorize<'v>(outline: &'v View, token: &[u8]) -> Result<&'v Sites, CmdError> {
    outline.sites().filter(|sites| sites.has_token(token)).ok_or(WRONG_TOKEN)
}

fn number(arg: &[u8]) -> Result<u16, CmdError> {
    parse_int(arg).and_then(|number| number.try_into().ok()).ok_or(CmdError::NOT_INTEGER)
}

fn list(arg: &[u8]) -> Result<Vec<Site>, CmdError> {
    if arg.len() > LIST_BYTES { Err(BAD_LIST) } else { Site::decode_list(arg).map_err(|_| BAD_LIST) }
}

fn unless_error(reply: Bytes) -> Result<Bytes, CmdError> {
    CmdError::of_reply(&reply).map_or(Ok(reply), Err)
}

fn join<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let executor = cx.executor()?;
        let outline = latest_outline(executor).await?;
        authorize(&outline, args[2])?;
        let [site] = <[Site; 1]>::try_from(list(args[3])?).map_err(|_| BAD_LIST)?;
        let reply =
            unless_error(cx.loaded_router()?.change_site(&Step::Add { site, databases: number(args[4])? }).await?)?;
        if !matches!(Reply::decode(&reply), Some(Reply::List(_))) {
            return Err(CmdError::KEYS_MOVING);
        }
        // This site must never forget the new one.
        const UNSYNCED: CmdError = CmdError::fixed("UNKNOWN The site was added, but not synced to disk yet. Retry");
        executor.step(&steps::Step::SYNC).await.map_err(|_| UNSYNCED)?;
        let rules = outline.colocation().rules();
        out.array(1 + rules.len());
        out.raw(&reply);
        rules.iter().for_each(|rule| out.bulk(rule.as_bytes()));
        Ok(())
    })
}

fn hello<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let executor = cx.executor()?;
        if authorize(&latest_outline(executor).await?, args[2])?.own() != number(args[4])? {
            return Err(OTHER_SITE);
        }
        let step = Step::Hello { from: number(args[3])?, list: list(args[5])? };
        out.raw(&unless_error(cx.loaded_router()?.change_site(&step).await?)?);
        Ok(())
    })
}

fn merge<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let page = if args.len() == 4 { Cow::Borrowed(args[3]) } else { Cow::Owned(args[3..].concat()) };
        let (executor, token, page) = (cx.executor()?, args[2], &page[..]);
        let check = |outline: View| authorize(&outline, token).and_then(|_| outline.check_page(page));
        // This member may lag. That cannot admit a wrong page, because applying it checks it again.
        if check(executor.engine().known(View::outline)).is_err() {
            check(latest_outline(executor).await?)?;
        }
        out.raw(&unless_error(cx.loaded_router()?.merge_page(page).await?)?);
        Ok(())
    })
}

fn compare<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    const BAD_QUERY: CmdError =
        CmdError::fixed("ERR the query is damaged, or needs a newer version. Upgrade this site");
    Box::pin(async move {
        if authorize(&latest_outline(cx.executor()?).await?, args[2])?.own() != number(args[3])? {
            return Err(OTHER_SITE);
        }
        let query = Query::decode(&args[4..].concat()).map_err(|_| BAD_QUERY)?;
        out.bulk(&cx.loaded_router()?.compare(&query).await?.encode());
        Ok(())
    })
}

/// Checks the token without a request to the leader, unless this member lags.
async fn admit(executor: &Executor, token: &[u8]) -> Result<(), CmdError> {
    if executor.engine().known(|view| authorize(view, token).is_err()) {
        authorize(&latest_outline(executor).await?, token)?;
    }
    Ok(())
}

fn time<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let executor = cx.executor()?;
        let own = authorize(&latest_outline(executor).await?, args[2])?.own();
        out.array(3);
        for number in [own.into(), executor.group().member_id(), executor.engine().now_ms()] {
            out.int(number.cast_signed());
        }
        Ok(())
    })
}

fn publish<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        admit(cx.executor()?, args[2]).await?;
        let (messages, []) = args[3..].as_chunks() else { return Err(CmdError::arity("site|publish")) };
        let message = |[sharded, channel, payload]: &[&[u8]; 3]| Message {
            sharded: *sharded == b"1",
            channel: Bytes::copy_from_slice(channel),
            payload: Bytes::copy_from_slice(payload),
        };

        if cx.settings.site_pubsub() {
            cx.pubsub.publish(&Vec::from_iter(messages.iter().map(message)), 0).await;
        }
        out.ok();
        Ok(())
    })
}

fn touch<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    const BAD_READS: CmdError = CmdError::fixed("ERR the reads are damaged or too many; nothing was changed");
    Box::pin(async move {
        admit(cx.executor()?, args[2]).await?;
        let bytes = Some(args[3..].concat()).filter(|bytes| bytes.len() <= LIST_BYTES).ok_or(BAD_READS)?;
        cx.loaded_router()?.merge_reads(&reads::decode(&bytes).map_err(|_| BAD_READS)?).await;
        out.ok();
        Ok(())
    })
}

fn help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let lines = [
        "JOIN <token> <site> <databases>",
        "    Add a site. Only sites call these subcommands; operators use 'quorate site'.",
        "HELLO <token> <from> <to> <sites>",
        "    Merge the list of sites of a peer, and return the result.",
        "MERGE <token> <part> [<part> ...]",
        "    Merge a page with the changes of a peer. The parts are concatenated.",
        "COMPARE <token> <to> <part> [<part> ...]",
        "    List keys, or return their digests.",
        "PUBLISH <token> <sharded> <channel> <message> [<sharded> <channel> <message> ...]",
        "    Deliver messages that were published at a peer.",
        "TOUCH <token> <part> [<part> ...]",
        "    Count the reads of a peer as uses of their keys.",
        "TIME <token>",
        "    Return the ids of this site and of this member, and the time in milliseconds.",
    ];
    out.help("SITE", &lines);
    Ok(())
}

const REQUEST: Meta = Meta {
    since: "7.2.5",
    group: Group::Server,
    // A session runs such a command on a worker thread.
    complexity: "O(N) with N the size of the arguments",
    flags: flag::ADMIN | flag::NOSCRIPT | flag::NO_MULTI | flag::SKIP_SLOWLOG,
    redact: Some(secrets::all_from::<2>),
    ..Meta::BASE
};

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "site",
        summary: "Container for the commands that sites send to each other.",
        since: "7.2.5",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "compare",
                summary: "Lists keys, or returns their digests. Only in Quorate, for its sites.",
                arity: -5,
                args: &[Arg::string("token"), Arg::int("to"), Arg::string("part").multiple()],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, compare),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "hello",
                summary: "Merges the list of sites of a peer, and returns the result. Only in Quorate, for its sites.",
                arity: 6,
                args: &[Arg::string("token"), Arg::int("from"), Arg::int("to"), Arg::string("sites")],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, hello),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "7.2.5",
                group: Group::Server,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "join",
                summary: "Adds a site, and returns all sites and the colocation rules. Only in Quorate, for its sites.",
                arity: 5,
                args: &[Arg::string("token"), Arg::string("site"), Arg::int("databases")],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, join),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "merge",
                summary: "Merges a page with the changes of a peer. Only in Quorate, for its sites.",
                arity: -4,
                args: &[Arg::string("token"), Arg::string("part").multiple()],
                // CLIENT PAUSE WRITE delays it.
                flags: REQUEST.flags | flag::MAY_REPLICATE,
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, merge),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "publish",
                summary: "Delivers messages that were published at a peer. Only in Quorate, for its sites.",
                arity: -6,
                args: &[
                    Arg::string("token"),
                    Arg::block("data", &[Arg::int("sharded"), Arg::string("channel"), Arg::string("message")])
                        .multiple(),
                ],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, publish),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "time",
                summary: "Returns the ids of this site and of this member, and the time. Only in Quorate, for its sites.",
                arity: 3,
                args: &[Arg::string("token")],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, time),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "touch",
                summary: "Counts the reads of a peer as uses of their keys. Only in Quorate, for its sites.",
                arity: -4,
                args: &[Arg::string("token"), Arg::string("part").multiple()],
                ..REQUEST
            },
            handler: ServerHandler::Later(Place::Here, touch),
            subcommands: &[],
        },
    ],
}];

#[cfg(test)]
mod tests {
    use quorate_keyspace::entry::encode_level_unit;
    use quorate_keyspace::reply::Proto;
    use quorate_shard::shard::executor::Unit;

    use super::*;
    use crate::server::test_member::TestMember;

    const TOKEN: &str = "token-of-the-sites";

    #[tokio::test]
    async fn only_valid_requests_with_the_token_change_a_site() {
        let member = TestMember::new().await;
        let executor = member.shard.executor();
        let ask = async |line: &[&str]| String::from_utf8_lossy(&member.bytes(Proto::Resp2, line).await).into_owned();
        let site = |id, name: &str| Site { id, name: name.into(), ..Site::default() };
        let us = String::from_utf8(Site::encode_list(&[site(2, "us")])).unwrap();
        assert!(ask(&["site", "join", TOKEN, &us, "16"]).await.contains("is not a site"));

        executor.commit(Unit::of_member(encode_level_unit(quorate_keyspace::LEVEL))).await.unwrap();
        let begin = Step::Begin { token: TOKEN.as_bytes(), own: 1, credentials: 0, list: vec![site(1, "eu")] };
        executor.commit(Unit::of_member(begin.encode())).await.unwrap();
        let (wrong, listed) =
            ("token-of-the-siteX", || executor.engine().known(|view| view.sites().unwrap().list().len()));
        for (line, error) in [
            (&["site", "join", wrong, &us, "16"][..], "the token is wrong"),
            (&["site", "hello", wrong, "2", "1", &us], "the token is wrong"),
            (&["site", "merge", wrong, "page"], "the token is wrong"),
            (&["site", "publish", wrong, "0", "news", "hello"], "the token is wrong"),
            (&["site", "publish", TOKEN, "0", "news", "hello", "1"], "wrong number of arguments"),
            (&["site", "touch", wrong, "\0\x01k\x05"], "the token is wrong"),
            (&["site", "touch", TOKEN, "\0\x09k"], "the reads are damaged"),
            (&["site", "time", wrong], "the token is wrong"),
            (&["site", "compare", wrong, "1", "\0\0\0"], "the token is wrong"),
            (&["site", "compare", TOKEN, "9", "\0\0\0"], "meant for another site"),
            (&["site", "compare", TOKEN, "1", "\x01\x02\0"], "the query is damaged"),
            (&["site", "join", TOKEN, "\x01", "16"], "list of sites is damaged"),
            (&["site", "join", TOKEN, &us, "3"], "have 16 databases"),
            (&["site", "hello", TOKEN, "2", "9", &us], "meant for another site"),
            (&["site", "hello", TOKEN, "2", "1", &us], "-SITELIST"),
            (&["site", "merge", TOKEN, "no page at all"], "the page is damaged"),
        ] {
            let reply = ask(line).await;
            assert!(reply.starts_with('-') && reply.contains(error), "{line:?}: {reply}");
        }
        assert_eq!(listed(), 1);

        assert!(ask(&["site", "join", TOKEN, &us, "16"]).await.starts_with("*1\r\n$"));
        assert!(ask(&["site", "hello", TOKEN, "2", "1", &us]).await.starts_with('$'));
        assert_eq!(listed(), 2);
        let info = member.text("info everything").await;
        assert!(
            info.contains("site_name:eu\r\n") && info.contains("site_peer0:name=us,copied=0,lag_ms=-1\r\n"),
            "{info}"
        );
        assert!(!info.contains(TOKEN));
    }
}
