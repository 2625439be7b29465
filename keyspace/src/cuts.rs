//! Finds where the logs of a tenant's shards must end, so that each cross-shard transaction is in all its shards or in none.
//!
//! A coordinator and a participant *agree* if the transactions that the first has decided are those that the second has committed,
//! plus those that leaders can still finish: the lock and the decision both exist. Their ledgers show that, also for transactions
//! in checkpoints. Revisions or log positions would not, because a log can end in entries that its group has never committed.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::buckets::ALL_BUCKETS;
use crate::state::shards::layout::Move;
use crate::state::shards::ledger::{Ledger, Partner, Tally};
use crate::state::shards::locks::TransactionId;
use crate::state::view::View;

impl View {
    /// Whether the ledger counts the transaction of a lock. Shards reach feature level 5 at different times, but either all locks
    /// of a transaction state a lifetime, or none does. The locks of a backup change nothing.
    fn is_tallied(&self, id: TransactionId) -> bool {
        self.lock_lifetime_ms(id).is_some() && !self.is_frozen_by(id)
    }

    /// Counts the commit of a lock. Only the coordinator passes the participants.
    pub(crate) fn tally_commit(&mut self, id: TransactionId, coordinator: u64, participants: Option<&[u64]>) {
        match participants {
            _ if !self.is_tallied(id) => {}
            Some(groups) => groups.iter().for_each(|group| self.ledger.add(Partner::Participant(*group), id)),
            None => self.ledger.add(Partner::Coordinator(coordinator), id),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    /// With its coordinator.
    Lock(u64, TransactionId),
    Decision(TransactionId),
    Tally(Partner, Tally),
}

/// One shard's part in transactions, after each entry of its log.
#[derive(Clone, Default)]
pub struct History {
    facts: BTreeSet<Fact>,
    /// The entries that can be dropped: the index of each, the revision before it, and the facts that it has added or removed.
    changes: Vec<(u64, u64, Vec<Fact>)>,
    revision: u64,
    moves: (u64, Option<Move>),
    next_index: Option<u64>,
    first_dropped: Option<u64>,
}

/// Why no ends of the logs keep all transactions whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// The first group cannot drop a transaction that the second lacks.
    Between(u64, u64),
    /// This group may lack a transaction of a shard that was deleted.
    BeforeMerge(u64),
}

impl History {
    /// Notes the state before the entry with this index, or after the last one.
    pub fn observe(&mut self, view: &View, next_index: Option<u64>) {
        // A whole shard is only promised while slots are locked. Its part must not overtake theirs. A change of rules may still lack
        // the keys of other shards.
        let promised = view.locks.whole.filter(|id| view.locks.has_slots_in(ALL_BUCKETS) || view.changes_rules(*id));
        let locks = view.lock_holders().filter(|(id, _)| view.is_tallied(*id) && Some(*id) != promised);
        let mut facts: BTreeSet<_> = locks.map(|(id, coordinator)| Fact::Lock(coordinator, id)).collect();
        facts.extend(view.decided().map(Fact::Decision));
        facts.extend(view.ledger.tallies().map(|(partner, tally)| Fact::Tally(*partner, *tally)));
        let moves = (view.layout.moves, view.layout.outgoing);
        if moves != self.moves {
            // The catalog and the move's other shard rely on this step.
            self.changes.clear();
        } else if let Some(index) = self.next_index.filter(|_| facts != self.facts) {
            self.changes.push((index, self.revision, facts.symmetric_difference(&self.facts).copied().collect()));
        }
        (self.facts, self.revision, self.moves, self.next_index) = (facts, view.revision, moves, next_index);
    }

    fn step_back(&mut self) -> Option<()> {
        let (index, revision, changed) = self.changes.pop()?;
        for fact in changed {
            if !self.facts.remove(&fact) {
                self.facts.insert(fact);
            }
        }
        (self.first_dropped, self.revision) = (Some(index), revision);
        Some(())
    }

    fn tally(&self, partner: Partner) -> Tally {
        match self.facts.range(Fact::Tally(partner, Tally::default())..).next() {
            Some(Fact::Tally(found, tally)) if *found == partner => *tally,
            _ => Tally::default(),
        }
    }

    fn locks(&self) -> impl Iterator<Item = (u64, TransactionId)> {
        self.facts.iter().map_while(|fact| if let Fact::Lock(group, id) = fact { Some((*group, *id)) } else { None })
    }
}

/// Unless the two agree: a group with a transaction that the other lacks, and then that other one.
fn disagreement(shards: &BTreeMap<u64, History>, coordinator: u64, participant: u64) -> Option<(u64, u64)> {
    let (first, second) = (&shards[&coordinator], &shards[&participant]);
    let open = second.locks().filter(|(_, id)| first.facts.contains(&Fact::Decision(*id)));
    let followed = open.fold(second.tally(Partner::Coordinator(coordinator)), |tally, (_, id)| tally.with(id));
    let decided = first.tally(Partner::Participant(participant));
    // Of two different sets, one that is not smaller has an element that the other lacks.
    let pair = if decided.count >= followed.count { (coordinator, participant) } else { (participant, coordinator) };
    (decided != followed).then_some(pair)
}

/// Takes all groups of a tenant, and returns the index of the first entry to drop for each log that must end early. `floors` has
/// revisions at which the groups had the locks of all transactions with shards that are now deleted.
///
/// # Errors
/// If a transaction that would have to be dropped is in a checkpoint, or precedes a move.
pub fn find(mut shards: BTreeMap<u64, History>, floors: &BTreeMap<u64, u64>) -> Result<BTreeMap<u64, u64>, Gap> {
    let groups: Vec<u64> = shards.keys().copied().collect();
    let mut unchecked: BTreeSet<u64> = shards.keys().copied().collect();
    while let Some(one) = unchecked.pop_first() {
        for (coordinator, participant) in groups.iter().flat_map(|other| [(one, *other), (*other, one)]) {
            while let Some((ahead, behind)) = disagreement(&shards, coordinator, participant) {
                shards.get_mut(&ahead).and_then(History::step_back).ok_or(Gap::Between(ahead, behind))?;
                unchecked.insert(ahead);
            }
        }
    }
    for (group, history) in &shards {
        let is_early = floors.get(group).is_some_and(|floor| history.revision < *floor);
        if is_early || history.locks().any(|(coordinator, _)| !shards.contains_key(&coordinator)) {
            return Err(Gap::BeforeMerge(*group));
        }
    }
    Ok(shards.into_iter().filter_map(|(group, history)| Some((group, history.first_dropped?))).collect())
}

/// Makes the first states of new groups agree, so that a partial transaction of the old ones does not hinder a later recovery.
/// A change log starts a new series, because it may have writes that a shard has lost.
pub fn restart(views: &mut BTreeMap<u64, View>) {
    let mut open = Vec::new();
    for (group, view) in views.iter_mut() {
        view.ledger = Ledger::default();
        if view.has_outbox() && view.layout.is_home {
            view.change_position = Default::default();
        }
        open.extend(view.lock_holders().filter(|(id, _)| view.is_tallied(*id)).map(|lock| (*group, lock)));
    }
    for (participant, (id, coordinator)) in open {
        if let Some(view) = views.get_mut(&coordinator).filter(|view| view.decision_of(id).is_some()) {
            view.ledger.add(Partner::Participant(participant), id);
        }
    }
}
