//! One shard's part of Valkey's CLUSTERSCAN and CLUSTER SLOT-STATS. Their rows are in the server's table.

use std::sync::LazyLock;

use super::scan::{Options, Scanned, cursor};
use crate::base::args::{Args, is};
use crate::base::buckets::slot_ranges;
use crate::base::error::CmdError;
use crate::base::hasher::{SLOTS, slot_of};
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::cx::ReadCx;
use crate::state::flash::scan::key_of;
use crate::state::view::View;
use crate::trie::Keyed;

/// A page runs on a thread that clients share.
const MOST_KEYS: usize = 2000;

/// For each slot, the lowest number that hashes to it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; SLOTS];
    (0..110_000).rev().for_each(|tag: u32| tags[usize::from(slot_of(tag.to_string().as_bytes()))] = tag);
    tags
});

/// Parses the number of a slot.
pub fn parse_slot(text: &[u8]) -> Result<u16, CmdError> {
    let slot = parse_int(text).filter(|slot| (0..SLOTS as i64).contains(slot));
    slot.map(|slot| slot as u16).ok_or(CmdError::fixed("ERR Invalid or out of range slot"))
}

/// Separates SLOT from the options of SCAN.
fn split_options<'a>(all: &[&'a [u8]]) -> Result<(Option<u16>, Vec<&'a [u8]>), CmdError> {
    let (slots, others): (Vec<_>, Vec<_>) = all.chunks(2).partition(|pair| pair.len() == 2 && is(pair[0], "slot"));
    match slots[..] {
        [] => Ok((None, others.concat())),
        [pair] => Ok((Some(parse_slot(pair[1])?), others.concat())),
        _ => Err(CmdError::fixed("ERR SLOT option can only be specified once")),
    }
}

/// The position at which a cursor continues. `None` if the scan begins, or must begin again.
fn position_of(cx: &ReadCx<'_>, text: &[u8]) -> Result<Option<u64>, CmdError> {
    let parts = Vec::from_iter(text.split(|byte| *byte == b'-'));
    let (slot, invalid) = (u64::from(slot_of(text)), CmdError::fixed("ERR Invalid cursor"));
    match parts[..] {
        [b"0"] => Ok(None),
        [_, [b'{', _, .., b'}'], b"0"] => Ok(Some(slot << 32)),
        [_, [b'{', _, .., b'}'], inner] => {
            Ok(Some(cx.colocation().position_of(cursor(inner).map_err(|_| invalid)?)).filter(|at| at >> 32 == slot))
        }
        _ => Err(invalid),
    }
}

/// CLUSTERSCAN. Its cursor is that of SCAN, with a hash tag by which clients find the shard.
pub fn cluster_scan(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let from = position_of(cx, args.next()?)?;
    let (only, others) = split_options(args.rest())?;
    let options = Options::parse(&mut Args::new(&others, 0), Scanned::Keys, cx.group().level)?;
    let is_wanted = |slot: u16| only.is_none_or(|only| only == slot);

    let mut found = Vec::new();
    let next = match from {
        None => Some(u64::from(only.unwrap_or(0)) << 32),
        Some(from) if !is_wanted((from >> 32) as u16) => {
            return Err(CmdError::fixed("ERR Cursor slot mismatch with SLOT argument"));
        }
        Some(from) => {
            let next = cx.scan_page(from, options.count.min(MOST_KEYS), |item| {
                if is_wanted(cx.colocation().slot_of(item.key())) && options.wants(&item, out.meter()) {
                    found.push(key_of(item));
                }
            });
            (next != 0 && is_wanted((next >> 32) as u16)).then_some(next)
        }
    };

    let text = |at: u64| format!("0-{{{}}}-{}", TAGS[(at >> 32) as usize], cx.colocation().cursor_at(at));
    out.array(2);
    out.bulk(next.map_or_else(|| "0".to_owned(), text).as_bytes());
    out.array(found.len());
    found.iter().for_each(|key| out.bulk(key));
    Ok(())
}

impl View {
    /// The slots of this shard, each with its keys in all databases.
    pub fn keys_by_slot(&self) -> impl Iterator<Item = (u16, u64)> {
        let count = |slot| self.dbs.iter().filter_map(|slots| slots.slot(slot)).map(|keys| keys.len() as u64).sum();
        slot_ranges(self.layout.buckets).flatten().map(move |slot| (slot, count(slot)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_tag() {
        assert!((0..).zip(TAGS.iter()).all(|(slot, tag)| slot_of(tag.to_string().as_bytes()) == slot));
    }
}
