//! FT.CONFIG: RediSearch's own name for the setting `search-default-dialect`.

use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::settings::SEARCH_DEFAULT_DIALECT;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

use super::config;
use crate::context::LOADING;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

const OPTION: &str = "DEFAULT_DIALECT";

fn get(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    cx.check_level_known().map_err(|_| LOADING)?;
    let name = args.next()?;
    let is_wanted = name == b"*" || is(name, OPTION);
    let Some(value) = config::setting(cx, SEARCH_DEFAULT_DIALECT).filter(|_| is_wanted) else {
        out.map(0);
        return Ok(());
    };

    // RESP2 has an array for each option.
    if out.proto() == Proto::Resp2 {
        out.array(1);
    }
    out.map(1);
    out.simple(OPTION);
    out.bulk(value.as_bytes());
    Ok(())
}

fn set<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let [_, _, name, value] = args else { return Err(CmdError::SYNTAX) };
        if !is(name, OPTION) {
            return Err(CmdError::fixed("Invalid option; FT.CONFIG can set only DEFAULT_DIALECT"));
        }

        config::set_all(cx, &[(SEARCH_DEFAULT_DIALECT.as_bytes(), *value)]).await?;
        out.ok();
        Ok(())
    })
}

const CONTAINER: Meta =
    Meta { since: "8.0.0", group: Group::Search, acl: acl::SEARCH, level: level::EXTENDED_SEARCH, ..Meta::BASE };
const SUBCOMMAND: Meta = Meta { flags: flag::ADMIN | flag::NOSCRIPT, ..CONTAINER };

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "ft.config",
        summary: "Container for commands on the settings of search.",
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..CONTAINER
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "get",
                summary: "Returns the default dialect of search queries.",
                arity: 3,
                args: &[Arg::string("option")],
                ..SUBCOMMAND
            },
            handler: ServerHandler::Now(Place::Here, get),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "set",
                summary: "Sets the default dialect of search queries.",
                arity: 4,
                args: &[Arg::string("option"), Arg::string("value")],
                ..SUBCOMMAND
            },
            handler: ServerHandler::Later(Place::Here, set),
            subcommands: &[],
        },
    ],
}];
