//! Makes a recovery keep each cross-shard transaction of a tenant in all its shards or in none.
//!
//! The chosen replicas of the shards end at different moments, so one may have a transaction that another lacks.
//! [`cuts::find`] computes where each log has to be *cut* to avoid that. A cut loses all later entries of that shard,
//! even unrelated ones. So the operator may prefer partial transactions (`--allow-partial`), and has to accept them if
//! no cuts exist.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use quorate_keyspace::cuts::{self, Gap};
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_raft::GroupId;
use quorate_shard::catalog::TenantRecord;

use super::choice::{Consent, Dropped, Recovery};
use super::survey::{Replica, WHOLE_LOG};

/// What a tenant's shards have to give up to agree on all transactions.
struct Cuts {
    /// For each group, the position in [`Recovery::replicas`] of the replica to use; 0 is the newest.
    ranks: BTreeMap<GroupId, usize>,
    /// For each of those replicas that must end early, the index of the first entry to drop.
    ends: BTreeMap<GroupId, u64>,
}

impl Cuts {
    /// Whether all groups keep the whole log of their newest replica.
    fn lose_nothing(&self) -> bool {
        self.ends.is_empty() && self.ranks.values().all(|rank| *rank == 0)
    }
}

impl Recovery {
    /// Cuts the logs of a tenant's shards, or notes that the operator accepts partial transactions, or fails.
    pub(super) fn keep_transactions_whole(
        &mut self,
        primary: GroupId,
        tenant: &TenantRecord,
        consent: &Consent<'_>,
    ) -> anyhow::Result<()> {
        // The search for cuts sees only transactions that the shards have counted. Others may stay partial, so the
        // report has to warn.
        let groups = self.groups_of(primary);
        if groups.iter().filter_map(|id| self.chosen(*id)).any(has_uncounted_transactions) {
            self.partial.insert(tenant.name.clone());
        }

        let found = self.find_cuts(&groups, tenant);
        if found.as_ref().is_ok_and(Cuts::lose_nothing) {
            return Ok(());
        }

        // `--allow-partial NAME` keeps all entries of that tenant, even if cuts exist. Without names, the flag applies
        // only if none exist.
        let is_named = consent.partial.is_some_and(|names| names.contains(&tenant.name));
        let is_last_resort = found.is_err() && consent.partial.is_some_and(<[String]>::is_empty);
        let may_be_partial = self.has_one_version_of_rules(primary);
        if may_be_partial && (is_named || is_last_resort) {
            self.partial.insert(tenant.name.clone());
            return Ok(());
        }

        let Cuts { ranks, ends } = match found {
            Ok(cuts) => cuts,
            Err(gap) if may_be_partial => return Err(self.error_of_gap(tenant, gap)),
            Err(_) => bail!(
                "in the tenant {}, only some shards have a new colocation rule; nothing was changed: add the directory of another \
                 member, or restore a backup",
                tenant.name
            ),
        };
        for (id, rank) in ranks {
            let end = ends.get(&id).copied();
            if rank > 0 || end.is_some() {
                self.cut(id, rank, end.unwrap_or(WHOLE_LOG))?;
            }
        }
        Ok(())
    }

    /// Searches for replicas and ends of their logs that agree, beginning with the newest replicas.
    fn find_cuts(&self, groups: &[GroupId], tenant: &TenantRecord) -> Result<Cuts, Gap> {
        let mut ranks: BTreeMap<GroupId, usize> = groups.iter().map(|id| (*id, 0)).collect();
        loop {
            // The target of a move may have no replica, and so no transactions.
            let histories = ranks.iter().map(|(id, rank)| {
                let replica = self.replicas[id].get(*rank);
                (*id, replica.map(|replica| replica.history.clone()).unwrap_or_default())
            });

            match cuts::find(histories.collect(), &tenant.floors) {
                Ok(ends) => return Ok(Cuts { ranks, ends }),
                // This replica cannot go back far enough, but an older one of its group may have an earlier checkpoint.
                Err(Gap::Between(ahead, _)) if ranks[&ahead] + 1 < self.replicas[&ahead].len() => {
                    *ranks.entry(ahead).or_default() += 1;
                }
                Err(gap) => return Err(gap),
            }
        }
    }

    /// Whether all shards in use have the same colocation rules. A change of rules is a transaction that moves keys
    /// between shards, so keeping only a part of it would lose old data. No flag accepts that.
    fn has_one_version_of_rules(&self, primary: GroupId) -> bool {
        let mut versions = BTreeSet::new();
        for id in self.groups_of(primary) {
            let Some(Replica { outline, .. }) = self.chosen(id) else { continue };
            let owns_buckets = outline.is_created() && outline.layout().buckets != 0;
            if id == primary || owns_buckets {
                versions.insert(outline.colocation().version());
            }
        }
        versions.len() <= 1
    }

    /// The error for a tenant whose transactions cannot be kept whole.
    fn error_of_gap(&self, tenant: &TenantRecord, gap: Gap) -> anyhow::Error {
        let problem = match gap {
            Gap::Between(ahead, behind) => format!(
                "shard {behind} lacks its part of a cross-shard write, and shard {ahead} cannot drop that write, because a \
                 checkpoint or a move has followed it"
            ),
            Gap::BeforeMerge(behind) => {
                format!("shard {behind} may lack its part of a cross-shard write with a shard that a merge has deleted")
            }
        };
        let (Gap::Between(_, behind) | Gap::BeforeMerge(behind)) = gap;

        anyhow!(
            "in the tenant {}, {problem}; nothing was changed: add the directory of another member, restore a backup, or accept \
             partial writes with --allow-partial. Shard {behind} was on {}",
            tenant.name,
            self.holders_of(&[behind])
        )
    }

    /// Chooses a group's replica with this rank, up to the entry before `end`, and reports what that loses of the
    /// newest replica's log.
    fn cut(&mut self, id: GroupId, rank: usize, end: u64) -> anyhow::Result<()> {
        let replicas = self.replicas.entry(id).or_default();
        let newest = replicas[0].last_entry();
        let newest_ms = replicas[0].outline.now_ms();

        replicas.drain(..rank);
        let (replica, _) = self.read_chosen_again(id, end)?;

        // Two logs that end in the same term are equal up to the shorter one's end. A log that ends in an earlier term
        // may differ after the last entry that it knew to be committed.
        let chosen = replica.last_entry();
        let last_shared = if chosen.term == newest.term { chosen.index } else { replica.survey.committed.unwrap_or(0) };

        let first_index = end.min(last_shared + 1);
        if first_index <= newest.index {
            let span_ms = newest_ms.saturating_sub(replica.outline.now_ms());
            let dropped = Dropped { first_index, last_index: newest.index, span_ms };
            self.dropped.insert(self.records[&id].name.clone(), dropped);
        }

        self.replicas.insert(id, vec![replica]);
        Ok(())
    }
}

/// Whether a replica is one of several shards, at a feature level that does not count their transactions yet.
fn has_uncounted_transactions(replica: &Replica) -> bool {
    let outline = &replica.outline;
    outline.is_created() && outline.layout().is_sharded() && outline.level() < SHARED_TRANSACTIONS
}
