//! PUBLISH and SPUBLISH in transactions and scripts: each member delivers the message to its own subscribers when it
//! applies the entry. Elsewhere, the server sends messages without the log and never calls these handlers.

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::WriteCx;
use crate::spec::{Arg, Command, Group, Handler, KeySpec, Meta, Work, WriteFn, flag, key};

fn run(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, sharded: bool) -> Result<(), CmdError> {
    let (channel, payload) = (args.next()?, args.next()?);
    // A script can publish its arguments any number of times.
    cx.reserve(channel.len() + payload.len())?;
    out.int(i64::try_from(cx.publish(sharded, channel, payload)).unwrap_or(i64::MAX));
    Ok(())
}

const fn command(name: &'static str, handler: WriteFn, meta: Meta) -> Command<Handler> {
    let flags = flag::PUBSUB | flag::LOADING | flag::STALE | flag::FAST | flag::MAY_REPLICATE;
    let meta = Meta { name, arity: 3, group: Group::Pubsub, flags, level: level::SCRIPTS, ..meta };
    Command { meta, handler: Handler::Publish(handler), subcommands: &[] }
}

/// The commands that publish messages.
pub static COMMANDS: &[Command<Handler>] = &[
    command(
        "publish",
        |cx, args, out| run(cx, args, out, false),
        Meta {
            summary: "Sends a message to the subscribers of a channel.",
            since: "2.0.0",
            complexity: "O(N+M) with N the number of the channel's subscribers and M the number of all subscribed patterns",
            work: Work::Of(|view, _, args| view.steps_of_receivers(args[1])),
            args: &[Arg::string("channel"), Arg::string("message")],
            ..Meta::BASE
        },
    ),
    command(
        "spublish",
        |cx, args, out| run(cx, args, out, true),
        Meta {
            summary: "Sends a message to the subscribers of a shard channel.",
            since: "7.0.0",
            complexity: "O(N) with N the number of the channel's subscribers",
            work: Work::Arguments,
            keys: &[KeySpec::one(key::NOT_KEY)],
            args: &[Arg::string("shardchannel"), Arg::string("message")],
            ..Meta::BASE
        },
    ),
];
