//! How the change log records each write.
//!
//! A replica applies the commands later, and may be Redis 7.0. So they depend on no clock and no randomness, and use no newer
//! syntax than the data needs. The expired keys of a command are removed before it runs: then the replica has the same keys as
//! the command sees, and most commands can be recorded as they are.

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::reply::ReplyBuf;
use crate::cx::WriteCx;
use crate::item::NEVER;
use crate::rdb::Encodings;
use crate::spec::{Group, Meta, WriteFn, key, keys_of};
use crate::types::hash::Hash;

/// Runs a write, and records what it has changed.
pub(crate) fn run(
    cx: &mut WriteCx<'_>,
    meta: &Meta,
    handler: WriteFn,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let line = args.all();
    let keys = keys_of(meta, line).unwrap_or_default();
    keys.iter().for_each(|(at, _)| cx.drop_due(line[*at]));
    let pops = matches!(meta.name, "blpop" | "brpop" | "bzpopmin" | "bzpopmax");
    let popped = keys.iter().filter(|_| pops).map(|(at, _)| line[*at]).find(|key| cx.exists(key));
    let done = handler(cx, args, out);
    if !cx.is_unrecorded() {
        return done;
    }
    let unblocked = &line[0][1..];
    let has = |word: &str| line.iter().any(|arg| is(arg, word));
    match meta.name {
        _ if pops => cx.record(&[unblocked, popped.unwrap_or_default()]),
        "blmove" | "brpoplpush" => cx.record(&[&[unblocked], &line[1..line.len() - 1]].concat()),
        "blmpop" | "bzmpop" => cx.record(&[&[unblocked], &line[2..]].concat()),
        "expire" | "pexpire" | "expireat" | "pexpireat" | "getex" => record_expiry(cx, line[1]),
        "hincrbyfloat" => record_fields(cx, line[1], &line[2..3]),
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" | "hpersist" | "hgetex" | "hgetdel" | "hsetex" => {
            let after = line[2..].iter().position(|arg| is(arg, "fields")).map_or(&[][..], |at| &line[at + 4..]);
            // Options may follow the fields. It does no harm to record a field that has not changed, or does not exist.
            let fields: Vec<_> = after.iter().copied().step_by(if meta.name == "hsetex" { 2 } else { 1 }).collect();
            record_fields(cx, line[1], &fields);
        }
        "set" if line.len() == 3 => cx.record(line),
        "bitop" if ["and", "or", "xor", "not"].iter().any(|operation| is(line[1], operation)) => cx.record(line),
        "zunionstore" | "zinterstore" if !has("count") => cx.record(line),
        name if is_repeatable(name) || matches!(meta.group, Group::Stream | Group::Scripting) => cx.record(line),
        _ => {
            let written = keys.iter().filter(|(_, flags)| flags & key::RO == 0);
            written.for_each(|(at, _)| record_key(cx, line[*at]));
        }
    }
    cx.is_unrecorded();
    done
}

/// Whether a command has the same result on a replica.
#[rustfmt::skip]
fn is_repeatable(name: &str) -> bool {
    matches!(
        name,
        "del" | "unlink" | "copy" | "move" | "rename" | "renamenx" | "persist" | "flushall" | "flushdb" | "swapdb"
            | "append" | "decr" | "decrby" | "incr" | "incrby" | "mset" | "msetnx" | "setrange"
            | "bitfield" | "setbit" | "pfadd" | "pfmerge"
            | "hdel" | "hincrby" | "hmset" | "hset" | "hsetnx"
            | "linsert" | "lmove" | "lmpop" | "lpop" | "lpush" | "lpushx" | "lrem" | "lset" | "ltrim"
            | "rpop" | "rpoplpush" | "rpush" | "rpushx"
            | "sadd" | "sdiffstore" | "sinterstore" | "smove" | "srem" | "sunionstore"
            | "geoadd" | "zadd" | "zdiffstore" | "zincrby" | "zmpop" | "zpopmax" | "zpopmin" | "zrangestore"
            | "zrem" | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore"
    )
}

/// Records a key as it is now.
fn record_key(cx: &mut WriteCx<'_>, key: &[u8]) {
    let Some(item) = cx.get(key).cloned() else { return cx.record(&[b"DEL", key]) };
    let end = item.expire_at().map(|at| at.to_string());
    match (item.as_str(), end) {
        (Some(string), None) => cx.record(&[b"SET", key, &string.whole()]),
        (Some(string), Some(end)) => cx.record(&[b"SET", key, &string.whole(), b"PXAT", end.as_bytes()]),
        (None, end) => {
            let (end, payload) = (end.unwrap_or_else(|| "0".into()), item.dump(0, Encodings::Portable));
            cx.record(&[b"RESTORE", key, end.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
        }
    }
}

fn record_expiry(cx: &mut WriteCx<'_>, key: &[u8]) {
    match cx.get(key).map(|item| item.expire_at()) {
        None => cx.record(&[b"DEL", key]),
        Some(None) => cx.record(&[b"PERSIST", key]),
        Some(Some(at)) => cx.record(&[b"PEXPIREAT", key, at.to_string().as_bytes()]),
    }
}

/// Records fields of a hash as they are now. Removals come last, because the key must not vanish in between.
fn record_fields(cx: &mut WriteCx<'_>, key: &[u8], names: &[&[u8]]) {
    let mut gone = vec![b"HDEL", key];
    for name in names {
        let field = cx.collection::<Hash>(key).ok().flatten().and_then(|hash| hash.get(name, 0));
        let Some((value, end)) = field.map(|field| (field.value.to_vec(), field.end)) else {
            gone.push(name);
            continue;
        };
        cx.record(&[b"HSET", key, name, &value]);
        if end != NEVER {
            cx.record(&[b"HPEXPIREAT", key, end.to_string().as_bytes(), b"FIELDS", b"1", name]);
        }
    }
    if gone.len() > 2 {
        cx.record(&gone);
    }
}
