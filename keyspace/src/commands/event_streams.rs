//! The commands that manage the rules of event streams.
//!
//! The change log does not record them. It has the entries of the streams, so its readers must run no rules.

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::spec::{Arg, Command, Group, Handler, Meta, Work, acl, flag};
use crate::state::events::rules::{EVENT_NAMES, Rule};
use crate::state::users::StoredUser;

/// Each write looks at all rules of its tenant.
const MAX_RULES: usize = 16;
/// The limits of one rule.
const MAX_ARGUMENTS: usize = 128;
const MAX_ARGUMENT_BYTES: usize = 4 << 10;

const DEFAULT_MAX_LEN: u64 = 1_000_000;
const DEFAULT_MAX_BYTES: u64 = 1 << 30;
/// A stream must be able to hold an entry with the largest value.
const LEAST_MAX_BYTES: i64 = 1 << 20;

const TOO_LARGE: CmdError =
    CmdError::fixed("ERR a rule can have 128 arguments with 4 KB in total; nothing was changed");
const TOO_MANY: CmdError =
    CmdError::fixed("ERR a tenant can have 16 event streams; nothing was changed. Drop one with EVENTSTREAM DROP");
const OTHER_RULE: CmdError = CmdError::fixed(
    "ERR the stream has another rule; nothing was changed. EVENTSTREAM LIST shows it, and EVENTSTREAM DROP removes it",
);

/// Parses a count, and as many words. Returns them sorted, so that equal rules compare as equal.
fn parse_list(args: &mut Args<'_>, option: &str) -> Result<Vec<Vec<u8>>, CmdError> {
    let error = || CmdError::new(format!("ERR {option} needs a count of at least 1, and then that many words"));
    let count = args.int().ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let words = count.and_then(|count| args.take(count)).ok_or_else(error)?;

    let mut list = Vec::from_iter(words.iter().map(|word| word.to_vec()));
    list.sort_unstable();
    list.dedup();
    Ok(list)
}

fn parse_events(args: &mut Args<'_>) -> Result<Vec<Vec<u8>>, CmdError> {
    let mut events = parse_list(args, "EVENTS")?;
    for name in &mut events {
        if !EVENT_NAMES.split(' ').any(|known| is(name, known)) {
            return Err(CmdError::new(format!(
                "ERR unknown event '{}'; nothing was changed. Use the names of keyspace notifications, such as set, del, hset \
                 and expired",
                name[..name.len().min(100)].escape_ascii()
            )));
        }
        name.make_ascii_lowercase();
    }

    events.sort_unstable();
    events.dedup();
    Ok(events)
}

/// Parses the arguments of CREATE. The rule has no id yet.
fn parse_rule(db: u16, args: &mut Args<'_>) -> Result<Rule, CmdError> {
    if args.remaining() > MAX_ARGUMENTS || args.rest().iter().map(|arg| arg.len()).sum::<usize>() > MAX_ARGUMENT_BYTES {
        return Err(TOO_LARGE);
    }

    let mut rule = Rule {
        id: 0,
        db,
        stream: args.next()?.to_vec(),
        prefixes: Vec::new(),
        events: Vec::new(),
        has_values: false,
        max_len: DEFAULT_MAX_LEN,
        max_bytes: DEFAULT_MAX_BYTES,
    };
    while !args.is_empty() {
        if rule.prefixes.is_empty() && args.keyword("prefix") {
            rule.prefixes = parse_list(args, "PREFIX")?;
        } else if rule.events.is_empty() && args.keyword("events") {
            rule.events = parse_events(args)?;
        } else if args.keyword("values") {
            rule.has_values = true;
        } else if args.keyword("maxlen") {
            rule.max_len = args.int_in(1, i64::MAX, CmdError::fixed("ERR MAXLEN must be at least 1"))?.unsigned_abs();
        } else if args.keyword("maxbytes") {
            let too_small = CmdError::fixed("ERR MAXBYTES must be at least 1048576");
            rule.max_bytes = args.int_in(LEAST_MAX_BYTES, i64::MAX, too_small)?.unsigned_abs();
        } else {
            return Err(CmdError::SYNTAX);
        }
    }
    Ok(rule)
}

fn check_access(user: Option<&StoredUser>, args: &Args<'_>, rule: &Rule) -> Result<(), CmdError> {
    let Some(user) = user else { return Ok(()) };
    let request = CREATE.request(args.all());
    user.definition.check_event_rule(rule.db, &request, &rule.stream, &rule.prefixes)
}

/// Whether a call is one of CREATE.
pub(crate) fn creates_rule(call: &[&[u8]]) -> bool {
    matches!(*call, [name, subcommand, ..] if is(name, "eventstream") && is(subcommand, "create"))
}

/// The stream of a call of CREATE. `None` for any other call, and for one that is invalid or forbidden.
pub(crate) fn stream_to_create(user: Option<&StoredUser>, db: u16, call: &[&[u8]]) -> Option<Vec<u8>> {
    if !creates_rule(call) {
        return None;
    }

    let args = &mut Args::new(call, 2);
    let rule = parse_rule(db, args).ok()?;
    check_access(user, args, &rule).ok()?;
    Some(rule.stream)
}

fn create(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let rule = parse_rule(cx.db(), args)?;
    check_access(cx.user(), args, &rule)?;

    // An application can create its rules at each start.
    if let Some(present) = cx.event_rules().of_stream(rule.db, &rule.stream) {
        if *present != (Rule { id: present.id, ..rule }) {
            return Err(OTHER_RULE);
        }
        out.ok();
        return Ok(());
    }

    if cx.event_rules().all().len() >= MAX_RULES {
        return Err(TOO_MANY);
    }
    // With several shards, the lock of the stream's shard has checked this.
    if let Some(refusal) = cx.refusal_of_event_stream(&rule.stream).filter(|_| cx.is_only_shard()) {
        return Err(refusal);
    }

    cx.add_event_rule(rule)?;
    cx.record(&[]);
    out.ok();
    Ok(())
}

fn drop_rule(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(rule) = cx.event_rules().of_stream(cx.db(), args.next()?).cloned() else {
        out.int(0);
        return Ok(());
    };
    check_access(cx.user(), args, &rule)?;

    cx.remove_event_rule(&rule);
    cx.record(&[]);
    out.int(1);
    Ok(())
}

fn list(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let rules = cx.event_rules();
    let of_database = Vec::from_iter(rules.all().iter().filter(|rule| rule.db == cx.db()));

    out.array(of_database.len());
    for rule in of_database {
        out.map(6);
        out.bulk(b"stream");
        out.bulk(&rule.stream);
        for (name, words) in [("prefixes", &rule.prefixes), ("events", &rule.events)] {
            out.bulk(name.as_bytes());
            out.array(words.len());
            words.iter().for_each(|word| out.bulk(word));
        }
        for (name, number) in
            [("values", rule.has_values.into()), ("maxlen", rule.max_len), ("maxbytes", rule.max_bytes)]
        {
            out.bulk(name.as_bytes());
            out.int(number.cast_signed());
        }
    }
    Ok(())
}

fn help(_cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let lines = [
        "CREATE <stream> [PREFIX <count> <prefix> ...] [EVENTS <count> <name> ...] [VALUES] [MAXLEN <entries>] [MAXBYTES <bytes>]",
        "    Append each matching keyspace event of this database to <stream>, exactly once.",
        "DROP <stream>",
        "    Remove the rule of <stream>. The stream stays.",
        "LIST",
        "    Return the rules of this database.",
    ];
    out.help("EVENTSTREAM", &lines);
    Ok(())
}

const BASE: Meta = Meta {
    since: "7.2.5",
    group: Group::Stream,
    acl: acl::STREAM,
    level: level::EVENT_STREAMS,
    flags: flag::NOSCRIPT,
    complexity: "O(N) for the size N of all rules",
    work: Work::Arguments,
    ..Meta::BASE
};

const STREAM: Arg = Arg::string("stream");

const CREATE: Command<Handler> = Command {
    meta: Meta {
        name: "create",
        summary: "Creates a rule that appends keyspace events to a stream, exactly once.",
        arity: -3,
        flags: flag::NOSCRIPT | flag::DENYOOM,
        args: &[
            STREAM,
            Arg::block("prefixes", &[Arg::int("count"), Arg::string("prefix").multiple()]).token("PREFIX").optional(),
            Arg::block("events", &[Arg::int("count"), Arg::string("name").multiple()]).token("EVENTS").optional(),
            Arg::word("values", "VALUES").optional(),
            Arg::int("entries").token("MAXLEN").optional(),
            Arg::int("bytes").token("MAXBYTES").optional(),
        ],
        ..BASE
    },
    handler: Handler::Write(create),
    subcommands: &[],
};

const fn subcommand(name: &'static str, summary: &'static str, handler: Handler, meta: Meta) -> Command<Handler> {
    Command { meta: Meta { name, summary, ..meta }, handler, subcommands: &[] }
}

/// The commands on rules.
pub(super) static COMMANDS: &[Command<Handler>] = &[Command {
    meta: Meta {
        name: "eventstream",
        summary: "Container for commands that manage event streams.",
        since: "7.2.5",
        group: Group::Stream,
        level: level::EVENT_STREAMS,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: Handler::Container,
    subcommands: &[
        CREATE,
        subcommand(
            "drop",
            "Removes the rule of an event stream.",
            Handler::Write(drop_rule),
            Meta { arity: 3, args: &[STREAM], ..BASE },
        ),
        subcommand(
            "help",
            "Lists the subcommands with a description of each.",
            Handler::Read(help),
            Meta { arity: 2, flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::UNMARKED, ..BASE },
        ),
        subcommand(
            "list",
            "Returns the rules of the selected database.",
            Handler::Read(list),
            Meta { arity: 2, ..BASE },
        ),
    ],
}];
