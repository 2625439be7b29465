//! Reads several shards without the log and without locks, so that all replies show one instant.
//!
//! A [`Plan`] has one [`Part`] for each shard. In a *round*, several parts run at once. Each shard adds a [`Probe`] to
//! its replies, which says when the part's keys last changed, and when they expire.
//!
//! The first round reads the keys, and the second only probes them again. If no key has changed or expired in between,
//! all had their values during the whole gap between the rounds. One part may instead be read only once, during that
//! gap. Its instant is then one at which the keys of all other parts had their values.
//!
//! If writes keep disturbing the read, the caller runs it as a transaction with locks.
//!
//! Reads that name no keys have none to probe. They run in one round, on a [`ReadView`].

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::config::ReadMode;
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::{Admission, Buckets, Probe, Proto};
use quorate_raft::GroupId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::plan::{Part, Plan};
use super::read_room::ReadRoom;
use crate::shard::executor::{ExecError, ReadReplies, Unit, joined};
use crate::tenant::read_view::{ReadView, covers};

/// After this many attempts that writes have disturbed, a read takes locks.
const ATTEMPTS: usize = 2;

/// What a shard has returned for its part.
pub(super) struct Probed {
    /// The replies to the part's commands.
    pub(super) replies: Bytes,
    probe: Probe,
}

/// Which instants the parts of a read may show.
#[derive(Clone, Copy)]
pub(super) enum Instants<'a> {
    /// All show the same. A read of whole databases, such as KEYS, must cover these buckets instead.
    One(Buckets),
    /// All show that of this view. A read of whole databases must also cover the buckets.
    Of(&'a ReadView, Buckets),
    /// Each may show another, so one round suffices.
    Any,
}

/// The results of all parts of a read, in the order of the parts, and their memory.
pub(super) struct PartsRead {
    pub(super) results: Vec<Probed>,
    pub(super) room: ReadRoom,
}

impl Probed {
    fn of(answer: ReadReplies, room: &ReadRoom) -> Result<Self, ExecError> {
        room.admit(answer.replies.iter().map(Bytes::len).sum())?;

        let (pieces, probe) = answer.split_probe()?;
        Ok(Self { replies: joined(pieces), probe })
    }
}

impl Part {
    /// Runs an encoded unit of reads on the part's shard, and probes its keys.
    async fn probe(&self, mode: ReadMode, reads: &[u8], room: &ReadRoom) -> Result<Probed, ExecError> {
        let unit = Unit::of_member(Probe::unit(reads));
        Probed::of(self.shard.read_unit(mode, unit).await?, room)
    }

    /// Runs the part's commands on a view.
    async fn read_from(&self, view: &ReadView, mode: ReadMode, room: &ReadRoom) -> Result<Probed, ExecError> {
        if view.includes(&self.shard) {
            return Probed::of(view.read(&self.shard, Probe::unit(&self.unit)).await?, room);
        }

        // The primary group runs the commands without keys. Any buckets have moved here after the view was taken.
        let result = self.probe(mode, &self.unit, room).await?;
        if result.probe.buckets == 0 { Ok(result) } else { Err(ExecError::MOVED) }
    }

    /// The unit of the first round, with the part's commands.
    fn commands(&self) -> Bytes {
        self.unit.clone()
    }

    /// The unit of the second round, which only looks up the part's keys: an empty transaction that watches them. Only
    /// its probe matters, so the revisions of the watches are arbitrary.
    fn lookups(&self) -> Bytes {
        let watches: Vec<_> =
            self.keys.iter().map(|(db, key)| Watch { db: *db, key: key.clone(), revision: 0 }).collect();
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &watches };
        encode_admitted_unit::<Bytes>(head, &Admission::MEMBER, std::iter::empty())
    }
}

impl Plan {
    /// Reads all parts, and waits for their memory if necessary. `None` if the keys have kept changing.
    pub(super) async fn read(&self, mode: ReadMode, instants: Instants<'_>) -> Result<Option<PartsRead>, ExecError> {
        let mut room = self.read_room();
        loop {
            let outcome = match instants {
                Instants::One(buckets) => self.read_at_one_instant(mode, buckets, &room).await,
                // Boxed, to keep the future of other reads small.
                Instants::Of(view, buckets) => Box::pin(self.read_from(view, mode, buckets, &room)).await.map(Some),
                Instants::Any => self.read_once(mode, &room).await.map(Some),
            };

            match outcome {
                Ok(results) => return Ok(results.map(|results| PartsRead { results, room })),
                // Boxed, to keep the future of other reads small.
                Err(_) if room.is_short() => Box::pin(room.wait()).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// An empty room for the replies to the parts. All shards of a tenant have the same account.
    fn read_room(&self) -> ReadRoom {
        ReadRoom::new(&self.parts[0].shard.engine().memory().local)
    }

    async fn read_at_one_instant(
        &self,
        mode: ReadMode,
        buckets: Buckets,
        room: &ReadRoom,
    ) -> Result<Option<Vec<Probed>>, ExecError> {
        // A listing has no view if its client accepts stale reads, or during an upgrade.
        if self.is_whole {
            return self.if_covering(self.read_once(mode, room).await?, buckets).map(Some);
        }

        // This member's replicas lag by different amounts, so local reads could show a part of a transaction.
        let mode = mode.linearizable();

        // If another member leads just one of the shards, its part runs in the gap. The read then costs only one
        // request.
        let gap_shard = self.only_remote_shard();
        let is_in_gap = |part: &Part| Some(part.id()) == gap_shard;
        let (in_gap, in_rounds): (Vec<&Part>, Vec<&Part>) = self.parts.iter().partition(|part| is_in_gap(part));

        for _ in 0..ATTEMPTS {
            room.begin_attempt();
            let mut first = round(&in_rounds, mode, Part::commands, room).await?;
            let gap = round(&in_gap, mode, Part::commands, room).await?;
            let second = round(&in_rounds, mode, Part::lookups, room).await?;

            if show_one_instant(&first, &gap, &second) {
                // The result from the gap returns to the position of its part.
                let position = self.parts.iter().position(is_in_gap).unwrap_or(0);
                first.splice(position..position, gap);
                return Ok(Some(first));
            }
        }
        Ok(None)
    }

    async fn read_from(
        &self,
        view: &ReadView,
        mode: ReadMode,
        buckets: Buckets,
        room: &ReadRoom,
    ) -> Result<Vec<Probed>, ExecError> {
        let results = join_all(Vec::from_iter(self.parts.iter().map(|part| part.read_from(view, mode, room)))).await;
        self.if_covering(results.into_iter().collect::<Result<_, _>>()?, buckets)
    }

    /// Fails if a read of whole databases has missed some of these buckets, or has seen them twice.
    fn if_covering(&self, results: Vec<Probed>, buckets: Buckets) -> Result<Vec<Probed>, ExecError> {
        let is_covering = !self.is_whole || covers(results.iter().map(|result| result.probe.buckets), buckets);
        if is_covering { Ok(results) } else { Err(ExecError::MOVED) }
    }

    /// The shard that this member does not lead, if there is exactly one such shard.
    fn only_remote_shard(&self) -> Option<GroupId> {
        let mut remote = self.parts.iter().filter(|part| !part.shard.group().is_leader());
        let first = remote.next()?;
        if remote.next().is_none() { Some(first.id()) } else { None }
    }

    /// Reads all parts in one round. Each result may show another instant.
    async fn read_once(&self, mode: ReadMode, room: &ReadRoom) -> Result<Vec<Probed>, ExecError> {
        round(&Vec::from_iter(&self.parts), mode, Part::commands, room).await
    }

    /// The revision that each shard has shown to a read.
    pub(super) fn revisions(&self, results: &[Probed]) -> Vec<(GroupId, u64)> {
        self.parts.iter().zip(results).map(|(part, result)| (part.id(), result.probe.revision)).collect()
    }
}

/// Runs the unit that `unit_of` returns for each part, on all their shards at once. The results have the order of the
/// parts.
async fn round(
    parts: &[&Part],
    mode: ReadMode,
    unit_of: fn(&Part) -> Bytes,
    room: &ReadRoom,
) -> Result<Vec<Probed>, ExecError> {
    let probes = parts.iter().map(|part| async move { part.probe(mode, &unit_of(part), room).await });
    let results = join_all(probes.collect::<Vec<_>>()).await;
    results.into_iter().collect()
}

/// Whether the keys of the first round and of the gap all had the values that were read at one instant.
fn show_one_instant(first: &[Probed], gap: &[Probed], second: &[Probed]) -> bool {
    let is_unchanged = first.iter().zip(second).all(|(first, second)| second.probe.changed_at <= first.probe.revision);
    #[cfg(madsim)]
    let is_unchanged = is_unchanged || mutants::on(Mutant::NoSecondRound);

    // A key expires without a write, and each shard has its own time. So `due_ms`, the first expiry among a part's
    // keys, must be after the latest time of any shard.
    let latest_ms = first.iter().chain(gap).chain(second).map(|result| result.probe.now_ms).max();
    let is_unexpired = first.iter().chain(gap).all(|result| Some(result.probe.due_ms) > latest_ms);

    is_unchanged && is_unexpired
}
