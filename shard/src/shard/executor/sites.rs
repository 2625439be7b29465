//! What a shard's leader knows about the other sites: which of them have its writes, and the digests of its keys.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::wire::Malformed;
use quorate_keyspace::sites::compare::{Answer, Query};
use quorate_keyspace::{Buckets, View};
use tokio::time::{Instant, timeout};

use super::wire::Request;
use super::{Attempt, ExecError, Executor, Pool};

const NO_SITE: &str = "the tenant is not a site. Run `quorate site create` or `quorate site join`";

/// Writes of a site, and the peers that have acknowledged all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipt {
    /// The id of the site. In a request, 0 asks for all writes so far.
    pub(crate) site: u16,
    /// Buckets, each with the revision of its last write. That stays valid when the bucket moves.
    pub(crate) writes: Vec<(u8, u64)>,
    pub(crate) peers: Vec<u16>,
}

impl Receipt {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u16(self.site);
        out.put_u8(self.writes.len() as u8);
        for (bucket, revision) in &self.writes {
            out.put_u8(*bucket);
            out.put_u64(*revision);
        }
        self.peers.iter().for_each(|peer| out.put_u16(*peer));
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, ExecError> {
        let mut read = || {
            let site = bytes.try_get_u16().ok()?;
            let mut writes = Vec::new();
            for _ in 0..bytes.try_get_u8().ok()? {
                let bucket = bytes.try_get_u8().ok().filter(|bucket| u32::from(*bucket) < Buckets::BITS)?;
                writes.push((bucket, bytes.try_get_u64().ok()?));
            }
            Some(Self { site, writes, peers: bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect() })
        };
        read().ok_or_else(|| ExecError::invalid(Malformed))
    }

    /// Updates the peers, and returns their number.
    fn update(&mut self, view: &View) -> Result<usize, ExecError> {
        if self.writes.iter().any(|(bucket, _)| view.layout().buckets >> bucket & 1 == 0) {
            return Err(ExecError::MOVED);
        }
        let sites = view.sites().filter(|sites| [0, sites.own()].contains(&self.site));
        let own = sites.ok_or_else(|| ExecError::invalid(NO_SITE))?.own();
        if std::mem::replace(&mut self.site, own) == 0 {
            self.writes.iter_mut().for_each(|(bucket, revision)| *revision = view.bucket_written_at(*bucket));
        }
        self.peers = view.peers_with(&self.writes);
        Ok(self.peers.len())
    }
}

impl Executor {
    /// Lets the leader complete a receipt. It waits for `wanted` peers, but for a part of `write-timeout` at most.
    pub(crate) async fn receipt(&self, of: &Receipt, wanted: u8, wait: Duration) -> Result<Receipt, ExecError> {
        let wait_ms = wait.min((self.deadline() - Instant::now()) / 4).as_micros().div_ceil(1000) as u64;
        let here = |deadline| self.receipt_here(of.encode(), wanted, wait_ms, deadline);
        Receipt::decode(self.at_leader(|| Request::Receipt { receipt: of.encode(), wanted, wait_ms }, here, Ok).await?)
    }

    pub(super) async fn receipt_here(&self, of: Bytes, wanted: u8, wait_ms: u64, deadline: Instant) -> Attempt<Bytes> {
        let engine = &self.engine;
        let progress = self.engine.progress();
        let mut receipt = match Receipt::decode(of) {
            Ok(receipt) => receipt,
            Err(error) => return Attempt::Done(Err(error)),
        };
        if let Some(nothing) = self.barrier(deadline).await {
            return nothing;
        }
        if receipt.site == 0 && self.within(deadline, self.end_of_present_locks()).await.is_none() {
            return Attempt::Again;
        }
        let wait_ends = Instant::now() + Duration::from_millis(wait_ms);
        loop {
            let applied = progress.next();
            let left = wait_ends.saturating_duration_since(Instant::now());
            match engine.with(|view| receipt.update(view)) {
                Ok(peers) if peers < wanted.into() && !left.is_zero() => drop(timeout(left, applied).await),
                done => return Attempt::Done(done.map(|_| receipt.encode())),
            }
        }
    }

    /// Lets the leader answer a query about keys of this shard.
    pub(crate) async fn compare(&self, query: &Query) -> Result<Answer, ExecError> {
        let query = Bytes::from(query.encode());
        let here = |deadline| self.compare_here(query.clone(), deadline);
        Answer::decode(&self.at_leader(|| Request::Compare(query.clone()), here, Ok).await?).map_err(ExecError::invalid)
    }

    pub(super) async fn compare_here(&self, query: Bytes, deadline: Instant) -> Attempt<Bytes> {
        if let Some(nothing) = self.barrier(deadline).await {
            return nothing;
        }
        let between_entries = self.engine.progress().find(|| self.engine.between_entries());
        let Some(view) = self.within(deadline, between_entries).await else { return Attempt::Again };
        if let Err(disputed) = self.check_undisputed() {
            return Attempt::Done(Err(disputed));
        }
        let answer = self.long_reads.run(Pool::Reads, move || {
            let answer = view.compare(&Query::decode(&query).map_err(ExecError::invalid)?).ok_or(ExecError::MOVED)?;
            view.sites().map(|_| answer.encode().into()).ok_or_else(|| ExecError::invalid(NO_SITE))
        });
        let failed = || Err(ExecError::invalid("the comparison failed on this member; see its log"));
        Attempt::Done(answer.await.unwrap_or_else(failed))
    }
}
