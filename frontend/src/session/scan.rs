//! SCAN in a tenant with several shards. A shard ends its page where its buckets end, and the session continues in the
//! next one.
//!
//! A page shows one instant. Most pages lie within one shard and meet no lock, so one read suffices. Any other page is
//! read again, from a [`ReadView`].

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_keyspace::args::is;
use quorate_keyspace::base::buckets::slot_ranges;
use quorate_keyspace::commands::scan::{DEFAULT_COUNT, cursor};
use quorate_keyspace::entry::{UnitHead, UnitKind, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Probe, ReplyBuf};
use quorate_raft::Pieces;
use quorate_shard::shard::executor::{ExecError, Executor, Unit};
use quorate_shard::tenant::{ReadView, Routes};

use super::Session;

/// Maximum size of a page that is joined from several shards. Joining copies it.
const JOINED_BYTES: usize = 16 << 20;

const EXPIRED: CmdError =
    CmdError::fixed("ERR The cursor has expired, so the scan could miss keys; scan all masters again from cursor 0");

/// The request for one page.
#[derive(Clone, Copy)]
struct Scan<'a> {
    routes: &'a Routes,
    args: &'a [Bytes],
    /// The client's cursor.
    from: u64,
    /// The buckets that the whole scan lists.
    buckets: Buckets,
}

struct Page {
    /// Where the next page begins.
    cursor: u64,
    /// The number of keys, and their encoding.
    found: usize,
    keys: Vec<u8>,
}

/// How the reading of a page has ended.
enum PageEnd {
    Read(Page),
    /// The reply of the first shard is an error, or too large to join.
    Unjoined(Pieces),
    Failed(ExecError),
    /// The page has met a lock, or continues in another shard. In the latter case, this is its first part.
    NeedsView(Option<Page>),
}

/// A *position* is a cursor without the version of the colocation rules.
fn slot_at(position: u64) -> u16 {
    (position >> 32) as u16
}

/// The first position from this one on that lies in the buckets.
fn next_within(position: u64, buckets: Buckets) -> Option<u64> {
    let slot = slot_at(position);
    let range = slot_ranges(buckets).find(|range| *range.end() >= slot)?;
    Some(if range.contains(&slot) { position } else { u64::from(*range.start()) << 32 })
}

/// The COUNT among valid options.
fn count_of(options: &[Bytes]) -> usize {
    let (pairs, _) = options.as_chunks();
    let given = pairs.iter().rfind(|[name, _]| is(name, "count")).and_then(|[_, value]| parse_int(value));
    given.and_then(|count| usize::try_from(count).ok()).unwrap_or(DEFAULT_COUNT)
}

/// The cursor of a reply, the number of its keys, and their encoding. `None` for an error.
fn split_page(reply: &[u8]) -> Option<(u64, usize, &[u8])> {
    let mut lines = reply.strip_prefix(b"*2\r\n")?.splitn(4, |byte| *byte == b'\n').skip(1);
    let next = cursor(lines.next()?.trim_ascii_end()).ok()?;
    let keys = parse_int(lines.next()?.strip_prefix(b"*")?.trim_ascii_end())?;
    Some((next, usize::try_from(keys).ok()?, lines.next()?))
}

impl Session {
    /// Runs a SCAN whose cursor is valid. A Cluster client gets the keys of one master.
    pub(super) async fn scan(&mut self, routes: &Routes, args: &[Bytes]) {
        let from = cursor(&args[1]).unwrap_or(0);
        let masters = self.shared.masters.clone();
        let pass = if self.redirects() { masters.resume(from).await } else { None };
        if pass.is_none() && self.redirects() {
            return self.out.fail(&EXPIRED);
        }
        let buckets = pass.as_ref().map_or(ALL_BUCKETS, |pass| masters.covered(pass));
        let page = Box::pin(self.scan_buckets(Scan { routes, args, from, buckets })).await;
        let next = page.as_ref().map_or(from, |page| page.cursor);
        let next = pass.map_or(next, |pass| masters.suspend(next, pass));
        if let Some(Page { found, keys, .. }) = page {
            let mut head = ReplyBuf::new(self.state.proto);
            head.array(2);
            head.bulk_int(next.cast_signed());
            head.array(found);
            self.answer(vec![head.take(), keys.into()]).await;
        }
    }

    /// Reads a page. `None` if it has passed on an error or a huge page instead.
    async fn scan_buckets(&mut self, scan: Scan<'_>) -> Option<Page> {
        let mut end = self.read_page(scan, None).await;

        if let PageEnd::NeedsView(first_part) = end {
            let notices = self.may_notify(Take::BeforeInvalidation);
            end = match (self.view_of_keys(scan.buckets, notices).await, first_part) {
                (Ok(view), _) => self.read_page(scan, Some(&view)).await,
                // After a failure in another shard, the client gets the keys so far.
                (Err(error), Some(page)) if error != ExecError::MOVED => PageEnd::Read(page),
                (Err(error), _) => PageEnd::Failed(error),
            };
        }

        match end {
            PageEnd::Read(page) => return Some(page),
            PageEnd::Unjoined(pieces) => self.answer(pieces).await,
            PageEnd::Failed(error) => self.fail(error, 1).await,
            PageEnd::NeedsView(_) => unreachable!("invariant: a page needs only one view"),
        }
        None
    }

    /// Reads a page shard by shard.
    async fn read_page(&mut self, scan: Scan<'_>, view: Option<&ReadView>) -> PageEnd {
        let Scan { routes, args, from, buckets } = scan;
        let needs_view = view.is_none() && self.lists_one_instant();
        let colocation = routes.colocation();
        let wanted = count_of(&args[2..]);
        let mut next = next_within(colocation.position_of(from), buckets);
        let mut found = 0;
        let mut keys = Vec::new();
        let mut is_first = true;
        while let Some(at) = next {
            if needs_view && !is_first {
                return PageEnd::NeedsView(Some(Page { cursor: colocation.cursor_at(at), found, keys }));
            }

            let shard = routes.of_slot(slot_at(at));
            let mut line = args.to_vec();
            line[1] = colocation.cursor_at(at).to_string().into();
            if found > 0 {
                // The last COUNT applies.
                line.extend([Bytes::from_static(b"COUNT"), (wanted - found).to_string().into()]);
            }
            // After a failure in a later shard, the client gets the keys so far. The next page fails again.
            let pieces = match self.scan_shard(shard, &line, view).await {
                Ok((_, probe)) if needs_view && probe.changed_at == Probe::LOCKED => return PageEnd::NeedsView(None),
                Ok((pieces, _)) => pieces,
                Err(_) if !is_first => break,
                Err(error) => return PageEnd::Failed(error),
            };
            let fits = keys.len() + pieces.iter().map(Bytes::len).sum::<usize>() <= JOINED_BYTES;
            let reply = if fits { pieces.concat() } else { Vec::new() };
            let Some((after, count, more)) = split_page(&reply) else {
                if !is_first {
                    break;
                }
                return PageEnd::Unjoined(pieces);
            };
            if !colocation.has_cursor(after) {
                // This member does not know the shard's rules yet, so the shard has restarted the scan.
                return PageEnd::Failed(ExecError::MOVED);
            }
            let after = colocation.position_of(after);
            keys.extend_from_slice(more);
            (found, is_first) = (found + count, false);
            next = Some(after).filter(|after| *after != 0).and_then(|after| next_within(after, buckets));
            // With MATCH, a shard may have visited COUNT keys and found none.
            if found >= wanted || routes.owner(slot_at(after)) == shard.group().id() {
                break;
            }
        }
        PageEnd::Read(Page { cursor: colocation.cursor_at(next.unwrap_or(0)), found, keys })
    }

    /// The reply of one shard, and its probe. The command differs from the admitted one only in its cursor and its
    /// COUNT.
    async fn scan_shard(
        &mut self,
        shard: &Executor,
        args: &[Bytes],
        view: Option<&ReadView>,
    ) -> Result<(Pieces, Probe), ExecError> {
        let mode = self.read_mode();
        let proto = self.state.proto;
        if mode == ReadMode::Local {
            self.state.written = shard.acknowledged();
            self.state.see_writes(shard).await;
        }
        let head = UnitHead { kind: UnitKind::Batch, proto, watches: &[] };
        let scan = encode_admitted_unit(head, &self.state.admission(), std::iter::once((self.state.db, args)));
        let unit = Probe::unit(&scan);

        let notices = self.may_notify(Take::BeforeInvalidation);
        let answer = match view {
            Some(view) => self.socket.meanwhile(notices, Box::pin(view.read(shard, unit))).await?,
            None => self.socket.meanwhile(notices, shard.read_unit(mode, Unit::of_member(unit))).await?,
        };
        answer.split_probe()
    }
}
