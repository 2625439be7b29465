//! Reads several shards without the log. [`Probe`] explains why the parts see one instant.

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::config::ReadMode;
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::{Admission, Buckets, Probe, Proto};
use quorate_raft::GroupId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::plan::{Part, Plan};
use crate::shard::executor::{ExecError, Unit};

/// After this many reads that writes have disturbed, a read takes locks.
const ATTEMPTS: usize = 2;

type Probed = (Bytes, Probe);

impl Part {
    async fn probe(&self, mode: ReadMode, reads: &[u8]) -> Result<Probed, ExecError> {
        let mut reply = self.shard.read_unit(mode, Unit::of_member(Probe::unit(reads))).await?.joined();
        let probe = Probe::take(&mut reply).ok_or_else(|| ExecError::invalid("a shard has sent a malformed reply"))?;
        Ok((reply, probe))
    }

    /// A unit that only looks up the part's keys.
    fn looks(&self) -> Bytes {
        let watches: Vec<_> =
            self.keys.iter().map(|(db, key)| Watch { db: *db, key: key.clone(), revision: 0 }).collect();
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &watches };
        encode_admitted_unit::<Bytes>(head, &Admission::MEMBER, std::iter::empty())
    }
}

impl Plan {
    /// The replies to the parts. `None` if the keys have kept changing.
    pub(super) async fn read(&self, mode: ReadMode, buckets: Buckets) -> Result<Option<Vec<Probed>>, ExecError> {
        let mode = if mode == ReadMode::Local && !self.is_whole { ReadMode::Lease } else { mode };
        // The one shard that is read between the two rounds needs no second. So one that another member leads costs one request.
        let mut remote = self.parts.iter().filter(|part| !part.shard.group().is_leader()).map(Part::id);
        let middle = remote.next().filter(|_| remote.next().is_none() && !self.is_whole);
        let (outer, inner): (Vec<&Part>, Vec<&Part>) = self.parts.iter().partition(|part| Some(part.id()) != middle);
        for _ in 0..ATTEMPTS {
            let mut first = round(&outer, mode, |part| part.unit.clone()).await?;
            if self.is_whole {
                let owned =
                    first.iter().try_fold(0, |all, (_, one)| (all & one.buckets == 0).then_some(all | one.buckets));
                let is_covered = owned.is_some_and(|owned| owned & buckets == buckets);
                return if is_covered { Ok(Some(first)) } else { Err(ExecError::MOVED) };
            }
            let between = round(&inner, mode, |part| part.unit.clone()).await?;
            let second = round(&outer, mode, Part::looks).await?;
            let is_unchanged =
                first.iter().zip(&second).all(|((_, first), (_, second))| second.changed_at <= first.revision);
            #[cfg(madsim)]
            let is_unchanged = is_unchanged || mutants::on(Mutant::NoSecondRound);
            let latest_ms = second.iter().chain(&first).chain(&between).map(|(_, probe)| probe.now_ms).max();
            if is_unchanged && first.iter().chain(&between).all(|(_, probe)| Some(probe.due_ms) > latest_ms) {
                let at = self.parts.iter().position(|part| Some(part.id()) == middle).unwrap_or(0);
                first.splice(at..at, between);
                return Ok(Some(first));
            }
        }
        Ok(None)
    }

    /// The replies to the parts, each from another instant.
    pub(super) async fn read_once(&self, mode: ReadMode) -> Result<Vec<Probed>, ExecError> {
        round(&Vec::from_iter(&self.parts), mode, |part| part.unit.clone()).await
    }

    /// The revision that each shard has shown to a read.
    pub(super) fn revisions(&self, read: &[Probed]) -> Vec<(GroupId, u64)> {
        self.parts.iter().zip(read).map(|(part, (_, probe))| (part.id(), probe.revision)).collect()
    }
}

async fn round(parts: &[&Part], mode: ReadMode, reads: fn(&Part) -> Bytes) -> Result<Vec<Probed>, ExecError> {
    let probes = parts.iter().map(|part| async move { part.probe(mode, &reads(part)).await });
    join_all(probes.collect::<Vec<_>>()).await.into_iter().collect()
}
