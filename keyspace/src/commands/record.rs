//! How the change log records each write.
//!
//! A replica applies the commands later, and may be Redis 7.0. So they depend on no clock and no randomness, and use no
//! newer syntax than the data needs. The expired keys of a command are removed before it runs: then the replica has the
//! same keys as the command sees, and most commands can be recorded as they are. A site keeps such keys, and records
//! the results instead.
//!
//! The Raft log cannot serve such readers, because the results of its commands depend on the state. The offset and the
//! checksum of the change log are part of the state, so every member has the same bytes.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::number::{format_double, parse_int, strtod};
use crate::base::reply::ReplyBuf;
use crate::cx::WriteCx;
use crate::item::NEVER;
use crate::rdb::{Dump, Encodings};
use crate::spec::{Group, Meta, Record, WriteFn, flag, key, keys_of};
use crate::types::hash::Hash;
use crate::types::value::Variant;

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
    if !cx.keeps_expired() {
        keys.iter().for_each(|(at, _)| cx.drop_due(line[*at]));
    }
    let hides_fields = meta.group == Group::Hash && cx.due(line[1]).is_some();
    let pops = matches!(meta.record, Record::Pop);
    let has_due = cx.keeps_expired() && keys.iter().any(|(at, _)| cx.due(line[*at]).is_some());
    let popped = keys.iter().filter(|_| pops || has_due).map(|(at, _)| line[*at]).find(|key| cx.exists(key));
    let done = handler(cx, args, out);
    if !cx.is_unrecorded() {
        return done;
    }
    let unblocked = &line[0][1..];
    let is_hidden = |(at, _): &(usize, u32)| cx.due(line[*at]).is_some() && !cx.exists(line[*at]);
    let copies = matches!(meta.name, "rename" | "renamenx" | "move" | "copy");
    match meta.record {
        _ if hides_fields => {
            let names = Vec::from_iter(cx.touched().into_iter().flat_map(|(.., names)| names));
            // The hash stays even if only expired fields are left.
            record_fields(&mut cx.with_expired(), line[1], names.iter().map(Vec::as_slice), true);
        }
        _ if has_due && meta.name.ends_with("mpop") => {
            let options = &line[keys.last().map_or(0, |(at, _)| at + 1)..];
            cx.record(
                &[&[meta.name.trim_start_matches('b').as_bytes(), b"1", popped.unwrap_or_default()], options].concat(),
            );
        }
        _ if has_due && !pops && (copies || keys.iter().any(is_hidden)) => {
            cx.touched().into_iter().for_each(|(db, key, _)| record_key(&mut cx.in_db(db), &key));
        }
        _ if meta.flags & flag::REPEATABLE != 0 => record_in_decimal(cx, meta, line),
        Record::RepeatableIf(is_repeatable) if is_repeatable(line) => record_in_decimal(cx, meta, line),
        Record::Pop => cx.record(&[unblocked, popped.unwrap_or_default()]),
        Record::TimeoutLast => cx.record(&[&[unblocked], &line[1..line.len() - 1]].concat()),
        Record::TimeoutFirst => cx.record(&[&[unblocked], &line[2..]].concat()),
        Record::Expiry => record_expiry(cx, line[1]),
        Record::Field => record_fields(cx, line[1], [line[2]].into_iter(), true),
        Record::Destinations => {
            // The last of several destinations counts.
            let stores = line.windows(2).filter(|pair| is(pair[0], "store") || is(pair[0], "storedist"));
            for pair in stores {
                // A string is no result, and a sparse one would fill the log.
                let is_string = cx.get(pair[1]).is_some_and(|item| item.as_str().is_some());
                if !is_string || cx.group().level < level::RECORDED_DESTINATIONS {
                    record_key(cx, pair[1]);
                }
            }
        }
        Record::Libraries => {
            let mut payload = Dump::default();
            payload.raw(&line[2][..line[2].len() - 10]);
            cx.record(&[&line[..2], &[&payload.finish()], &line[3..]].concat());
        }
        Record::Fields | Record::FieldExpiries => {
            let at = line.iter().skip(2).position(|arg| is(arg, "fields")).map_or(0, |at| at + 3);
            let (count, sets) = (parse_int(line[at]).unwrap_or(0) as usize, matches!(meta.record, Record::Fields));
            record_fields(cx, line[1], line[at + 1..].iter().copied().step_by(1 + usize::from(sets)).take(count), sets);
        }
        Record::Values if matches!(meta.group, Group::Stream | Group::Scripting) => cx.record(line),
        Record::Values | Record::RepeatableIf(_) => {
            let written = keys.iter().filter(|(_, flags)| flags & key::RO == 0);
            written.for_each(|(at, _)| record_key(cx, line[*at]));
        }
    }
    cx.is_unrecorded();
    done
}

/// Records a command as it is, but without hexadecimal scores and coordinates.
fn record_in_decimal(cx: &mut WriteCx<'_>, meta: &Meta, line: &[&[u8]]) {
    let is_hexadecimal = |arg: &&[u8]| arg.windows(2).take(4).any(|pair| is(pair, "0x"));
    let has_floats = matches!(meta.group, Group::SortedSet | Group::Geo) && cx.group().level >= level::VALKEY;
    if !has_floats || !line.iter().any(is_hexadecimal) {
        return cx.record(line);
    }

    // A member may look like a number, too.
    let first = (2..line.len()).find(|at| strtod(line[*at]).is_some()).unwrap_or(line.len());
    let is_float = |at: usize| match meta.name {
        "zadd" | "zincrby" => at >= first && (at - first).is_multiple_of(2),
        "geoadd" => at >= first && (at - first) % 3 < 2,
        "zremrangebyscore" => at >= 2,
        "zrangestore" => at >= 3 && line[5..].iter().any(|option| is(option, "byscore")),
        "zunionstore" | "zinterstore" => parse_int(line[2]).is_some_and(|keys| at as i64 > 2 + keys),
        _ => false,
    };
    let in_decimal = |(at, arg): (usize, &&[u8])| {
        let (bracket, number) = arg.split_at(usize::from(arg.starts_with(b"(")));
        let number = strtod(number).filter(|_| is_hexadecimal(arg) && is_float(at));
        number.map_or_else(|| arg.to_vec(), |number| [bracket, format_double(number).as_bytes()].concat())
    };
    let line = Vec::from_iter(line.iter().enumerate().map(in_decimal));
    cx.record(&Vec::from_iter(line.iter().map(Vec::as_slice)));
}

/// Records a key as it is now.
pub(crate) fn record_key(cx: &mut WriteCx<'_>, key: &[u8]) {
    let Some(item) = cx.get(key).cloned() else { return cx.record(&[b"DEL", key]) };
    let end = item.expire_at().map(|at| at.to_string());
    match (item.as_str(), end) {
        (Some(string), None) => cx.record(&[b"SET", key, &string.whole()]),
        (Some(string), Some(end)) => cx.record(&[b"SET", key, &string.whole(), b"PXAT", end.as_bytes()]),
        // Redis and Valkey reject each other's payloads of such hashes.
        (None, _) if item.value().next_expiry() != NEVER => {
            cx.record(&[b"DEL", key]);
            record_fields(
                cx,
                key,
                Hash::from_ref(item.value()).into_iter().flat_map(|hash| hash.iter()).map(|field| field.name),
                true,
            );
            record_expiry(cx, key);
        }
        (None, end) => {
            let (end, payload) = (end.unwrap_or_else(|| "0".into()), item.dump(0, Encodings::Portable));
            cx.record(&[b"RESTORE", key, end.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
        }
    }
}

pub(crate) fn record_expiry(cx: &mut WriteCx<'_>, key: &[u8]) {
    match cx.get(key).map(|item| item.expire_at()) {
        None => cx.record(&[b"DEL", key]),
        Some(None) => cx.record(&[b"PERSIST", key]),
        Some(Some(at)) => cx.record(&[b"PEXPIREAT", key, at.to_string().as_bytes()]),
    }
}

/// Records the expiries of fields as they are now, and `with_values` these too. Removals come last, because the key
/// must not vanish in between.
pub(crate) fn record_fields<'a>(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    names: impl Iterator<Item = &'a [u8]>,
    with_values: bool,
) {
    // A copy shares a large hash.
    let item = cx.get(key).cloned();
    let hash = item.as_ref().and_then(|item| Hash::from_ref(item.value()));
    let (mut set, mut gone, mut by_end) = (vec![b"HSET", key], vec![b"HDEL", key], BTreeMap::<u64, Vec<&[u8]>>::new());
    for name in names.collect::<BTreeSet<_>>() {
        let Some(field) = hash.and_then(|hash| hash.get(name, 0)) else {
            gone.push(name);
            continue;
        };
        set.extend([name, field.value].iter().filter(|_| with_values));
        if !with_values || field.end != NEVER {
            by_end.entry(field.end).or_default().push(name);
        }
    }
    if set.len() > 2 {
        cx.record(&set);
    }
    for (end, names) in by_end {
        let (time, count) = (end.to_string(), names.len().to_string());
        let command: &[&[u8]] = if end == NEVER { &[b"HPERSIST", key] } else { &[b"HPEXPIREAT", key, time.as_bytes()] };
        cx.record(&[command, &[b"FIELDS", count.as_bytes()], &names].concat());
    }
    if gone.len() > 2 {
        cx.record(&gone);
    }
}
