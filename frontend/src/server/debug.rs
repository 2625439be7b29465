//! DEBUG: the subcommands that the tests of Redis and of client libraries use, except those that could harm a member.
//!
//! As in Redis, DEBUG is off unless `enable-debug-command` allows it: DIGEST reads all keys, and SLEEP blocks the
//! member.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_keyspace::args::{Args, is};
use quorate_keyspace::base::pause::{PauseChange, PauseKind};
use quorate_keyspace::cx::ReadCx;
use quorate_keyspace::entry::{Bug, encode_bug_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::item::Item;
use quorate_keyspace::number::{parse_double, parse_int};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Command, Group, Meta, Sharding, flag};
use quorate_keyspace::trie::Keyed;
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::Unit;

use super::durability::checkpoint;
use crate::context::LOADING;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler, read};

fn debug<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        allowed(cx)?;
        let sub = String::from_utf8_lossy(args[1]).to_ascii_lowercase();
        match (sub.as_str(), &args[2..]) {
            ("help", []) => debug_help(out),
            ("sleep", [seconds]) => {
                let seconds = parse_double(seconds).unwrap_or(0.0).clamp(0.0, 3600.0);
                let duration_ms = (seconds * 1000.0) as u64;
                cx.pauses.change_own(PauseChange::Begin { kind: PauseKind::All, duration_ms });
                tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
                out.ok();
            }
            ("set-active-expire", [on]) => {
                cx.active_expire.store(*on != b"0", Ordering::Relaxed);
                out.ok();
            }
            ("damage-memory", [key]) => {
                let (engine, db, key) = (cx.executor()?.engine().clone(), cx.db, key.to_vec());
                if !quorate_raft::blocking(move || engine.damage(db, &key)).await.unwrap_or(false) {
                    return Err(CmdError::NO_SUCH_KEY);
                }
                out.ok();
            }
            ("leak", [bytes]) => {
                leak(bytes).await?;
                out.ok();
            }
            ("panic-apply", [key]) => {
                fail_in_apply(cx, Bug::Panic, key).await?;
                out.ok();
            }
            ("panic-apply", [key, how]) if is(how, "crash") || is(how, "hang") => {
                fail_in_apply(cx, if is(how, "crash") { Bug::Crash } else { Bug::Hang }, key).await?;
                out.ok();
            }
            ("reload", _) => {
                checkpoint(cx).await?;
                out.ok();
            }
            ("object", [_, ..]) => read(cx, object, args, 2, out).await?,
            ("listpack", [_]) => read(cx, listpack, args, 2, out).await?,
            ("htstats-key", [_, ..]) => read(cx, htstats_key, args, 2, out).await?,
            ("htstats", [db, ..]) => htstats(cx, db, out)?,
            ("digest", []) => read(cx, digest_all, args, 2, out).await?,
            ("digest-value", [_, ..]) => read(cx, digest_value, args, 2, out).await?,
            ("protocol", [kind]) => protocol(kind, out)?,
            ("error", [text]) => out.error(CmdError::new(String::from_utf8_lossy(text)).text()),
            ("log", [text]) => {
                if cx.metrics.client_lines.admits() {
                    tracing::info!(
                        "DEBUG LOG: {}",
                        quorate_common::log_limit::shortened(&String::from_utf8_lossy(text))
                    );
                }
                out.ok();
            }
            // These subcommands tune features that Quorate does not have: replication links, packed lists, cron jobs
            // and scripts.
            ("change-repl-id", [])
            | ("quicklist-packed-threshold" | "listpack-packed-threshold" | "pause-cron", [_])
            | ("set-disable-deny-scripts" | "set-skip-checksum-validation" | "dict-resizing", [_])
            | ("replybuffer", [_, _])
            | ("config-rewrite-force-all", []) => out.ok(),
            _ => {
                return Err(CmdError::subcommand_syntax("DEBUG", args[1]));
            }
        }
        Ok(())
    })
}

/// Makes every member fail while it applies an entry that sets this key.
async fn fail_in_apply(cx: &ServerCx<'_>, bug: Bug, key: &[u8]) -> Result<(), CmdError> {
    let executor = cx.executor()?;
    executor.engine().require_level(bug.level()).map_err(|error| match error {
        LevelError::Loading => LOADING,
        LevelError::TooOld => {
            CmdError::fixed("ERR not all members run a version that can recover from this; nothing was done")
        }
    })?;

    executor.commit(Unit::of_member(encode_bug_unit(bug, key))).await?;
    Ok(())
}

fn allowed(cx: &ServerCx<'_>) -> Result<(), CmdError> {
    let local = || cx.client().addr.is_none_or(|addr| addr.ip().is_loopback());
    match cx.settings.get("enable-debug-command").as_deref() {
        Some("yes") => Ok(()),
        Some("local") if local() => Ok(()),
        _ => Err(CmdError::fixed(
            "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it \
             from a local connection, otherwise you need to set this option in the configuration file, and then \
             restart the server.",
        )),
    }
}

fn item<'c>(cx: &ReadCx<'c>, args: &mut Args<'_>) -> Result<&'c Item, CmdError> {
    cx.get(args.next()?).ok_or(CmdError::NO_SUCH_KEY)
}

fn object(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let item = item(cx, args)?;
    let idle = item.idle_seconds(cx.now_ms());
    let seen = (cx.now_ms() / 1000).saturating_sub(idle) & 0xff_ffff;
    out.simple(&format!(
        "Value at:0x{:x} refcount:1 encoding:{} serializedlength:{} lru:{seen} lru_seconds_idle:{idle}",
        item.revision(),
        item.encoding(),
        item.memory_bytes(),
    ));
    Ok(())
}

fn listpack(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if item(cx, args)?.encoding() != "listpack" {
        return Err(CmdError::fixed("ERR Not a listpack encoded object."));
    }
    out.simple("Listpack structure printed on stdout");
    Ok(())
}

fn htstats_key(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let item = item(cx, args)?;
    if item.encoding() != "hashtable" {
        return Err(NO_TABLE);
    }
    out.verbatim("txt", table_stats(item.elements() as u64).as_bytes());
    Ok(())
}

const NO_TABLE: CmdError =
    CmdError::fixed("ERR The value stored at the specified key is not represented using an hash table");

fn table_stats(elements: u64) -> String {
    format!("Hash table 0 stats (main hash table):\n table size: {elements}\n number of elements: {elements}\n")
}

fn htstats(cx: &ServerCx<'_>, db: &[u8], out: &mut ReplyBuf) -> Result<(), CmdError> {
    let db = parse_double(db).filter(|db| *db >= 0.0 && *db < f64::from(cx.keyspace().databases()));
    let db = db.ok_or(CmdError::fixed("ERR Out of range database"))? as u16;
    let info = cx.keyspace().keyspace_info(db, 0);
    let (keys, expires) = (table_stats(info.keys), table_stats(info.expires));
    let text = format!("[Dictionary HT]\n{keys}\n[Expires HT]\n{expires}\n");
    out.verbatim("txt", text.as_bytes());
    Ok(())
}

/// A 160-bit digest that depends only on the content: not on order, encoding or member.
#[derive(Clone, Copy, Default)]
struct Digest([u64; 3]);

impl Digest {
    fn of(parts: &[&[u8]]) -> Self {
        Self([0, 1, 2].map(|salt: u64| {
            let mut hasher = DefaultHasher::new();
            salt.hash(&mut hasher);
            parts.hash(&mut hasher);
            hasher.finish()
        }))
    }

    fn add(&mut self, other: Self) {
        for (sum, part) in self.0.iter_mut().zip(other.0) {
            *sum ^= part;
        }
    }

    fn bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|part| part.to_be_bytes()).collect()
    }

    fn hex(&self) -> String {
        self.bytes()[..20].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

fn value_digest(item: &Item) -> Digest {
    let mut content = Digest::default();
    item.for_each_element(|parts| content.add(Digest::of(parts)));
    let expires: &[u8] = if item.expire_at().is_some() { b"expires" } else { b"" };
    Digest::of(&[item.type_name().as_bytes(), &content.bytes(), expires])
}

fn digest_of_db(cx: &ReadCx<'_>) -> Digest {
    let mut sum = Digest::default();
    for item in cx.items() {
        sum.add(Digest::of(&[&cx.db().to_be_bytes(), item.key(), &value_digest(&item).bytes()]));
    }
    sum
}

fn digest_all(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let mut sum = Digest::default();
    for db in 0..cx.databases() {
        sum.add(digest_of_db(&cx.in_db(db)));
    }
    out.simple(&sum.hex());
    Ok(())
}

fn digest_value(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(args.remaining());
    for key in args.rest() {
        let digest = cx.get(key).map_or_else(Digest::default, value_digest);
        out.simple(&digest.hex());
    }
    Ok(())
}

/// Writes a reply of each type, for client tests.
#[expect(clippy::approx_constant, reason = "Redis answers with this double, and clients' tests wait for it")]
fn protocol(kind: &[u8], out: &mut ReplyBuf) -> Result<(), CmdError> {
    let numbers = |out: &mut ReplyBuf| (0..3).for_each(|n| out.int(n));
    match kind {
        k if is(k, "string") => out.bulk(b"Hello World"),
        k if is(k, "integer") => out.int(12345),
        k if is(k, "double") => out.double(3.141),
        k if is(k, "bignum") => out.big_number("1234567999999999999999999999999999999"),
        k if is(k, "null") => out.null(),
        k if is(k, "array") => {
            out.array(3);
            numbers(out);
        }
        k if is(k, "set") => {
            out.set(3);
            numbers(out);
        }
        k if is(k, "map") => {
            out.map(3);
            for n in 0..3 {
                out.int(n);
                out.bool(n == 1);
            }
        }
        k if is(k, "attrib") => {
            if out.proto() == Proto::Resp3 {
                out.raw(b"|1\r\n");
                out.bulk(b"key-popularity");
                out.array(2);
                out.bulk(b"key:123");
                out.int(90);
            }
            out.bulk(b"Some real reply following the attribute");
        }
        k if is(k, "push") => {
            if out.proto() == Proto::Resp2 {
                return Err(CmdError::fixed("ERR RESP2 is not supported by this command"));
            }
            out.push(2);
            out.bulk(b"server-cpu-usage");
            out.int(42);
            out.bulk(b"Some real reply following the push reply");
        }
        k if is(k, "verbatim") => out.verbatim("txt", b"This is a verbatim\nstring"),
        k if is(k, "true") => out.bool(true),
        k if is(k, "false") => out.bool(false),
        _ => {
            return Err(CmdError::fixed(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    Ok(())
}

/// Allocates memory that belongs to no account, and never frees it.
async fn leak(bytes: &[u8]) -> Result<(), CmdError> {
    const TOO_LARGE: CmdError = CmdError::fixed("ERR a leak has at most 1 GB; nothing was done");
    let bytes = parse_int(bytes).and_then(|bytes| usize::try_from(bytes).ok()).ok_or(CmdError::NOT_INTEGER)?;
    if bytes > 1 << 30 {
        return Err(TOO_LARGE);
    }
    let _ = quorate_raft::blocking(move || _ = std::hint::black_box(vec![1_u8; bytes].leak())).await;
    Ok(())
}

fn debug_help(out: &mut ReplyBuf) {
    out.help(
        "DEBUG",
        &[
            "CHANGE-REPL-ID, PAUSE-CRON, QUICKLIST-PACKED-THRESHOLD, REPLYBUFFER",
            "    Succeed without effect: Quorate lacks the mechanisms that they control in Redis.",
            "DAMAGE-MEMORY <key>",
            "    Corrupt one byte of a string in this member's memory, to test that the cluster detects it.",
            "DIGEST",
            "    Return a digest of all keys. Members with the same data return the same digest.",
            "DIGEST-VALUE <key> [<key> ...]",
            "    Return a digest of each value.",
            "ERROR <text>",
            "    Return this error.",
            "HTSTATS <db>, HTSTATS-KEY <key>",
            "    Return the number of elements in the hash tables.",
            "LEAK <bytes>",
            "    Allocate memory until this member restarts, to test that it is reported and evicts no keys below the floor.",
            "LISTPACK <key>",
            "    Return an error unless the value is stored as a listpack.",
            "LOG <text>",
            "    Write <text> to the log.",
            "OBJECT <key>",
            "    Return internal details of the value.",
            "PANIC-APPLY <key> [CRASH|HANG]",
            "    Panic on every member while it applies a write to this key, to test that the cluster recovers.",
            "    After CRASH or HANG, the cluster needs 'quorate skip'.",
            "PROTOCOL <type>",
            "    Return a value of this type: string, integer, double, bignum, null, array, set, map, attrib,",
            "    push, verbatim, true or false.",
            "RELOAD",
            "    Take a checkpoint.",
            "SET-ACTIVE-EXPIRE <0|1>",
            "    Stop or resume the background deletion of expired keys.",
            "SLEEP <seconds>",
            "    Block this member.",
        ],
    );
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "debug",
        summary: "Debugging commands for test suites and client libraries.",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::PROTECTED | flag::OPERATOR_ONLY,
        sharding: Sharding::Debug,
        is_internal: true,
        ..Meta::BASE
    },
    handler: ServerHandler::Later(Place::Here, debug),
    subcommands: &[],
}];
