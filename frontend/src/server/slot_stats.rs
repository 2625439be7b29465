//! CLUSTER SLOT-STATS, with the one metric that Valkey and Redis collect by default.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_keyspace::SLOTS;
use quorate_keyspace::args::Args;
use quorate_keyspace::commands::slots::parse_slot;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_shard::shard::executor::Executor;

use crate::dispatch::ServerCx;
use crate::masters::master_of;

const BAD_LIMIT: CmdError = CmdError::fixed("ERR Limit has to lie in between 1 and 16384 (maximum number of slots).");

enum Filter {
    Range(RangeInclusive<u16>),
    Fullest(usize),
    Emptiest(usize),
}

impl Filter {
    fn parse(mut args: Args<'_>) -> Result<Self, CmdError> {
        if args.remaining() == 3 && args.keyword("SLOTSRANGE") {
            let (first, last) = (parse_slot(args.next()?)?, parse_slot(args.next()?)?);
            let reversed =
                || CmdError::new(format!("ERR Start slot number {first} is greater than end slot number {last}"));
            return (first <= last).then_some(Self::Range(first..=last)).ok_or_else(reversed);
        }
        if !args.keyword("ORDERBY") {
            return Err(CmdError::subcommand_syntax("CLUSTER", args.all()[1]));
        }
        if !args.keyword("KEY-COUNT") {
            return Err(CmdError::fixed("ERR Unrecognized sort metric for ORDERBY."));
        }

        let (mut limit, mut order) = (None, None::<fn(usize) -> Self>);
        while !args.is_empty() {
            let is_repeated = match () {
                () if args.keyword("LIMIT") => limit.replace(args.int_in(1, SLOTS as i64, BAD_LIMIT)?).is_some(),
                () if args.keyword("ASC") => order.replace(Self::Emptiest).is_some(),
                () if args.keyword("DESC") => order.replace(Self::Fullest).is_some(),
                () => return Err(CmdError::SYNTAX),
            };
            if is_repeated {
                return Err(CmdError::fixed("ERR Multiple filters of the same type are disallowed."));
            }
        }
        Ok(order.unwrap_or(Self::Fullest)(limit.map_or(SLOTS, |limit| limit as usize)))
    }

    fn apply(&self, counts: &mut Vec<(u16, u64)>) {
        counts.sort_unstable();
        match self {
            Self::Range(slots) => counts.retain(|(slot, _)| slots.contains(slot)),
            Self::Fullest(_) => counts.sort_by_key(|(_, keys)| Reverse(*keys)),
            Self::Emptiest(_) => counts.sort_by_key(|(_, keys)| *keys),
        }
        if let Self::Fullest(limit) | Self::Emptiest(limit) = self {
            counts.truncate(*limit);
        }
    }
}

/// The slots of a shard with their keys. Without a replica here, only those that its leader selects.
async fn counts_of(shard: &Executor, args: &[&[u8]]) -> Result<Vec<(u16, u64)>, CmdError> {
    let args = Vec::from_iter(args.iter().map(|arg| Bytes::copy_from_slice(arg)));
    let reply = if shard.check_replica().is_ok() { None } else { shard.run_on_leader(Proto::Resp2, 0, &args).await? };
    let Some(reply) = reply else { return Ok(shard.engine().current().keys_by_slot().collect()) };
    CmdError::of_reply(&reply).map_or(Ok(()), Err)?;

    let numbers =
        reply.split(|byte| *byte == b'\n').filter_map(|line| parse_int(line.strip_prefix(b":")?.trim_ascii_end()));
    Ok(Vec::from_iter(numbers).as_chunks().0.iter().map(|&[slot, count]| (slot as u16, count as u64)).collect())
}

pub(super) async fn slot_stats(cx: &ServerCx<'_>, args: &[&[u8]], out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (filter, mut counts) = (Filter::parse(Args::new(args, 2))?, Vec::new());
    let is_one_of_many = cx.redirects() && cx.routes().is_some();
    for shard in cx.shards()? {
        if !is_one_of_many || master_of(&shard) == shard.group().member_id() {
            counts.extend(counts_of(&shard, args).await?);
        }
    }
    filter.apply(&mut counts);

    out.array(counts.len());
    for (slot, keys) in counts {
        out.array(2);
        out.int(slot.into());
        out.map(1);
        out.bulk(b"key-count");
        out.int(keys as i64);
    }
    Ok(())
}
