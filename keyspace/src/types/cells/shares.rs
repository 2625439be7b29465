//! The encoding of shares: complete for other sites, and relative to a [`Stamp`] in packed records.

use super::cell::{Cell, Content, Share, Sum};
use crate::base::error::Corrupt;
use crate::base::longdouble::LongDouble;
use crate::base::wire::{self, Reader};

/// The flags of a share: the content of its write, which sums follow, and whether the time of the last increment does.
const BYTES: u8 = 1;
const VISIBLE: u8 = 2;
const TOTAL: u8 = 4;
const RESET: u8 = 8;
const ADDED: u8 = 16;

/// The numbers of a cell that are often close to those of its neighbours. The last three belong to its first share.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) changed: u64,
    pub(super) source: u16,
    pub(super) site: u16,
    pub(super) revision: u64,
    pub(super) time_ms: u64,
}

/// Turns a revision into its distance from a stamp, and back. 0 stays 0.
fn relative(revision: u64, stamp: Option<Stamp>) -> u64 {
    match stamp {
        Some(stamp) if revision > 0 => stamp.revision.wrapping_sub(revision).wrapping_add(1),
        _ => revision,
    }
}

impl Cell {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        wire::put_u64(out, self.changed);
        wire::put_u64(out, self.source.into());
        put_shares(&self.shares, out);
    }

    pub(crate) fn read(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("cell", bytes);
        let (changed, source) = (reader.u64()?, reader.u16()?);
        Ok(Self { changed, source, shares: read_shares(reader.take(reader.left())?)? })
    }

    /// Returns the stamp, and appends all else. That rest is equal for most elements of a key.
    pub(super) fn pack(&self, rest: &mut Vec<u8>) -> Stamp {
        let stamp = Stamp { changed: self.changed, source: self.source, ..Stamp::default() };
        let Some((first, others)) = self.shares.split_first() else { return stamp };

        let time_ms = if first.has_write() { first.time_ms } else { first.added_ms };
        let stamp = Stamp { site: first.site, revision: first.revision(), time_ms, ..stamp };
        put_share(first, Some(stamp), rest);
        put_shares(others, rest);
        stamp
    }

    pub(super) fn unpack(stamp: Stamp, rest: &[u8]) -> Result<Self, Corrupt> {
        let mut first = Some(stamp);
        let shares = Reader::new("cell", rest).rest(|reader| read_share(reader, first.take()))?;
        Ok(Self { shares: in_order(shares)?, changed: stamp.changed, source: stamp.source })
    }
}

pub(crate) fn put_shares(shares: &[Share], out: &mut Vec<u8>) {
    shares.iter().for_each(|share| put_share(share, None, out));
}

fn put_share(share: &Share, stamp: Option<Stamp>, out: &mut Vec<u8>) {
    let content = match share.content {
        Content::Cancelled => 0,
        Content::Bytes(_) => BYTES,
        Content::Visible => VISIBLE,
    };
    let [total, reset] = [share.total, share.reset].map(|sum| u8::from(sum.revision > 0));
    let added = u8::from(share.added_ms > 0);
    if stamp.is_none() {
        out.extend_from_slice(&share.site.to_le_bytes());
    }
    out.push(content + total * TOTAL + reset * RESET + added * ADDED);

    wire::put_u64(out, relative(share.written, stamp));
    if share.has_write() && stamp.is_none() {
        wire::put_u64(out, share.time_ms);
    }
    if let Content::Bytes(bytes) = &share.content {
        wire::put_bytes(out, bytes);
    }

    if share.total.revision > 0 {
        wire::put_u64(out, relative(share.run, stamp));
    }
    for sum in [share.total, share.reset].iter().filter(|sum| sum.revision > 0) {
        let zigzag = (sum.int << 1 ^ sum.int >> 127).cast_unsigned();
        for number in [relative(sum.revision, stamp), zigzag as u64, (zigzag >> 64) as u64] {
            wire::put_u64(out, number);
        }
        LongDouble::put(sum.float, out);
    }
    if share.added_ms > 0 {
        wire::put_u64(out, share.added_ms.wrapping_sub(stamp.unwrap_or_default().time_ms));
    }
}

fn read_sum(reader: &mut Reader<'_>, stamp: Option<Stamp>) -> Result<Sum, Corrupt> {
    let (revision, low, high) = (relative(reader.u64()?, stamp), reader.u64()?, reader.u64()?);
    let zigzag = u128::from(high) << 64 | u128::from(low);
    let int = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    Ok(Sum { revision, int, float: LongDouble::read(reader)? })
}

fn read_share(reader: &mut Reader<'_>, stamp: Option<Stamp>) -> Result<Share, Corrupt> {
    let site = match stamp {
        Some(stamp) => stamp.site,
        None => u16::from_le_bytes([reader.u8()?, reader.u8()?]),
    };
    let flags = reader.u8()?;

    let mut share = Share { site, written: relative(reader.u64()?, stamp), ..Share::default() };
    let time = |reader: &mut Reader<'_>| stamp.map_or_else(|| reader.u64(), |stamp| Ok(stamp.time_ms));
    match flags & !(TOTAL | RESET | ADDED) {
        0 => {}
        BYTES => (share.time_ms, share.content) = (time(reader)?, Content::Bytes(reader.bytes()?.to_vec())),
        VISIBLE => (share.time_ms, share.content) = (time(reader)?, Content::Visible),
        _ => return Err(reader.corrupt("flags of a share")),
    }

    if flags & TOTAL != 0 {
        (share.run, share.total) = (relative(reader.u64()?, stamp), read_sum(reader, stamp)?);
    }
    if flags & RESET != 0 {
        share.reset = read_sum(reader, stamp)?;
    }
    if flags & ADDED != 0 {
        share.added_ms = reader.u64()?.wrapping_add(stamp.unwrap_or_default().time_ms);
        if share.added_ms == 0 || !share.has_increments() {
            return Err(reader.corrupt("flags of a share"));
        }
    }

    let Share { written, run, total, reset, .. } = share;
    let is_sound = (written > 0 || !share.has_write())
        && (flags & TOTAL == 0 || (1..=total.revision).contains(&run))
        && (flags & RESET == 0 || (run.max(1)..=total.revision).contains(&reset.revision));
    if is_sound && share.revision() > 0 { Ok(share) } else { Err(reader.corrupt("revisions of a share")) }
}

pub(crate) fn read_shares(bytes: &[u8]) -> Result<Vec<Share>, Corrupt> {
    in_order(Reader::new("cell", bytes).rest(|reader| read_share(reader, None))?)
}

fn in_order(shares: Vec<Share>) -> Result<Vec<Share>, Corrupt> {
    let is_sorted = shares.is_sorted_by(|one, next| one.site < next.site);
    if is_sorted { Ok(shares) } else { Err(Corrupt::Bytes { what: "cell", why: "order of shares" }) }
}
