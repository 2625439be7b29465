//! Finds where the logs of a tenant's shards must end, so that each cross-shard transaction is in all its shards or in
//! none.
//!
//! `quorate recover` rebuilds a cluster from surviving replicas, whose logs end at unrelated moments. It replays each
//! log into a [`History`], passes all histories to [`find`], and drops the entries after the resulting *cuts*
//! (`src/node/offline/choice.rs`).
//!
//! A transaction has one *coordinator* and some *participants*, each a shard that is named by its group. Every shard
//! first takes a *lock*. The coordinator then commits, and stores a *decision* until the participants have committed,
//! too.
//!
//! A coordinator and a participant *agree* if the transactions that the first has decided are those that the second has
//! committed, plus those that the new cluster can still finish, because both the lock and the decision exist. Shards
//! forget finished transactions, but keep a *tally* for each partner: the number of their common transactions, and the
//! sum of their ids. The ids are random, so equal tallies mean equal sets. Revisions or log positions could not replace
//! the tallies, because a log can end in entries that its group has never committed.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::buckets::ALL_BUCKETS;
use crate::state::shards::layout::Move;
use crate::state::shards::locks::TransactionId;
use crate::state::shards::tallies::{Partner, Tallies, Tally};
use crate::state::view::View;

impl View {
    /// Whether the tallies count the transaction of a lock. All its shards must give the same answer.
    fn is_tallied(&self, id: TransactionId) -> bool {
        // Tallies began with feature level 5. Shards reach a level at different times, so a shard's own level cannot
        // decide this. But locks state a lifetime since the same level, and either all locks of a transaction do that,
        // or none does.
        //
        // A backup locks whole shards to *freeze* them. It changes no data, so its locks are not counted.
        self.lock_lifetime_ms(id).is_some() && !self.is_frozen_by(id)
    }

    /// Counts the commit of a lock. Only the coordinator passes the participants.
    pub(crate) fn tally_commit(&mut self, id: TransactionId, coordinator: u64, participants: Option<&[u64]>) {
        if !self.is_tallied(id) {
            return;
        }

        match participants {
            Some(participants) => {
                for group in participants {
                    self.tallies.add(Partner::Participant(*group), id);
                }
            }
            None => self.tallies.add(Partner::Coordinator(coordinator), id),
        }
    }

    /// All that this state says about cross-shard transactions.
    fn transaction_facts(&self) -> BTreeSet<Fact> {
        // `Fact::Lock` promises that the new cluster could commit the lock at once. A lock of the whole shard may not
        // be ready for that:
        // * Other transactions still have slots locked, and their parts must run first.
        // * It changes the colocation rules, and may still lack the keys that other shards send to it.
        let unready_lock =
            self.locks.whole.filter(|id| self.locks.has_slots_in(ALL_BUCKETS) || self.changes_rules(*id));
        let locks = self.lock_holders().filter(|(id, _)| self.is_tallied(*id) && Some(*id) != unready_lock);

        let mut facts: BTreeSet<_> = locks.map(|(id, coordinator)| Fact::Lock { coordinator, id }).collect();
        facts.extend(self.decided().map(Fact::Decision));
        facts.extend(self.tallies.iter().map(|(partner, tally)| Fact::Tally(*partner, *tally)));
        facts
    }
}

/// One thing that a shard knows about transactions. [`History`] relies on the derived order: locks come first, and
/// tallies are sorted by their partners.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    /// The shard holds the lock of a transaction, and could commit it.
    Lock { coordinator: u64, id: TransactionId },
    /// The shard has committed a transaction as its coordinator, and still stores the decision.
    Decision(TransactionId),
    /// The transactions that the shard has committed with a partner.
    Tally(Partner, Tally),
}

/// An entry that has changed the facts, with what it takes to undo that.
#[derive(Clone)]
struct DroppableEntry {
    index: u64,
    revision_before: u64,
    /// The facts that the entry has added or removed.
    toggled: Vec<Fact>,
}

/// How far a shard has got with moves of buckets. Each step of a move changes a field.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MoveProgress {
    last_number: u64,
    outgoing: Option<Move>,
}

/// One shard's part in transactions, after each entry of its log. It begins at the shard's checkpoint.
#[derive(Clone, Default)]
pub struct History {
    /// The facts at the present end of the log.
    facts: BTreeSet<Fact>,
    /// The shard's revision at the present end of the log.
    revision: u64,
    moves: MoveProgress,
    /// The entries before which the log can be cut, the oldest first.
    droppable: Vec<DroppableEntry>,
    /// The index of the entry that is applied between the last observation and the next one.
    next_index: Option<u64>,
    /// The index of the first entry that [`find`] has dropped.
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
    /// Notes a state during the replay of a log. Call it before each entry with that entry's index, and with `None`
    /// after the last one.
    pub fn observe(&mut self, view: &View, next_index: Option<u64>) {
        let facts = view.transaction_facts();
        let moves = MoveProgress { last_number: view.layout.moves, outgoing: view.layout.outgoing };

        // One entry has been applied since the last call: the one at `self.next_index`. It has caused all differences.
        if moves != self.moves {
            // The catalog and the move's other shard rely on this step, so the log cannot be cut before it.
            self.droppable.clear();
        } else if let Some(index) = self.next_index
            && facts != self.facts
        {
            let toggled = facts.symmetric_difference(&self.facts).copied().collect();
            self.droppable.push(DroppableEntry { index, revision_before: self.revision, toggled });
        }

        self.facts = facts;
        self.revision = view.revision;
        self.moves = moves;
        self.next_index = next_index;
    }

    /// Cuts the log before the last entry that has changed the facts. Returns false if no such entry can be dropped.
    fn step_back(&mut self) -> bool {
        let Some(entry) = self.droppable.pop() else { return false };

        for fact in entry.toggled {
            let was_added = self.facts.remove(&fact);
            if !was_added {
                self.facts.insert(fact);
            }
        }
        self.first_dropped = Some(entry.index);
        self.revision = entry.revision_before;
        true
    }

    /// The transactions that the shard has committed with a partner.
    fn tally(&self, partner: Partner) -> Tally {
        // The empty tally is the lowest, so the partner's tally is the next fact, if it has one.
        match self.facts.range(Fact::Tally(partner, Tally::default())..).next() {
            Some(Fact::Tally(found, tally)) if *found == partner => *tally,
            _ => Tally::default(),
        }
    }

    /// The coordinator and the transaction of each lock.
    fn locks(&self) -> impl Iterator<Item = (u64, TransactionId)> {
        self.facts.iter().map_while(|fact| match fact {
            Fact::Lock { coordinator, id } => Some((*coordinator, *id)),
            Fact::Decision(_) | Fact::Tally(..) => None,
        })
    }
}

/// Two groups that do not agree.
struct Disagreement {
    /// The group with a transaction that the other one lacks.
    ahead: u64,
    behind: u64,
}

/// Compares the transactions that two groups have had in these roles. `None` if they agree.
fn disagreement(shards: &BTreeMap<u64, History>, coordinator: u64, participant: u64) -> Option<Disagreement> {
    let of_coordinator = &shards[&coordinator];
    let of_participant = &shards[&participant];
    let decided = of_coordinator.tally(Partner::Participant(participant));

    // The new cluster commits each lock whose decision exists, so those count as committed.
    let mut committed = of_participant.tally(Partner::Coordinator(coordinator));
    for (_, id) in of_participant.locks() {
        if of_coordinator.facts.contains(&Fact::Decision(id)) {
            committed = committed.with(id);
        }
    }
    if decided == committed {
        return None;
    }

    // Of two different sets, one that is not smaller has an element that the other lacks.
    if decided.count >= committed.count {
        Some(Disagreement { ahead: coordinator, behind: participant })
    } else {
        Some(Disagreement { ahead: participant, behind: coordinator })
    }
}

/// Takes the histories of all groups of a tenant, and returns the index of the first entry to drop for each log that
/// must end early.
///
/// When a tenant gets fewer shards, a *merge* deletes a shard, and its tallies with it. The catalog then notes the
/// revision of each remaining group in `floors`. A log that reaches its floor has at least the lock of each transaction
/// with the deleted shard.
///
/// # Errors
/// If a transaction that would have to be dropped is in a checkpoint, or precedes a move; or if a log ends before its
/// floor.
pub fn find(mut shards: BTreeMap<u64, History>, floors: &BTreeMap<u64, u64>) -> Result<BTreeMap<u64, u64>, Gap> {
    cut_until_all_agree(&mut shards)?;

    // A deleted shard cannot be compared, nor can it supply the decision for a lock.
    for (group, history) in &shards {
        let ends_before_floor = floors.get(group).is_some_and(|floor| history.revision < *floor);
        let waits_for_deleted_shard = history.locks().any(|(coordinator, _)| !shards.contains_key(&coordinator));
        if ends_before_floor || waits_for_deleted_shard {
            return Err(Gap::BeforeMerge(*group));
        }
    }

    Ok(shards.into_iter().filter_map(|(group, history)| Some((group, history.first_dropped?))).collect())
}

/// Shortens the logs that are ahead until each pair of groups agrees, in both roles. It ends, because each step drops
/// an entry.
fn cut_until_all_agree(shards: &mut BTreeMap<u64, History>) -> Result<(), Gap> {
    let groups: Vec<u64> = shards.keys().copied().collect();
    let mut unchecked: BTreeSet<u64> = shards.keys().copied().collect();

    while let Some(group) = unchecked.pop_first() {
        let pairs = groups.iter().flat_map(|other| [(group, *other), (*other, group)]);
        for (coordinator, participant) in pairs {
            while let Some(Disagreement { ahead, behind }) = disagreement(shards, coordinator, participant) {
                let has_stepped_back = shards.get_mut(&ahead).is_some_and(History::step_back);
                if !has_stepped_back {
                    return Err(Gap::Between(ahead, behind));
                }
                // The dropped entries may have held transactions with other groups.
                unchecked.insert(ahead);
            }
        }
    }
    Ok(())
}

/// Prepares recovered states, by their groups, to be the first states of a new cluster.
///
/// The tallies begin again in agreement. Otherwise a partial transaction that the operator has accepted would hinder
/// every later recovery.
pub fn restart(views: &mut BTreeMap<u64, View>) {
    let mut open_locks = Vec::new();
    for (group, view) in views.iter_mut() {
        view.tallies = Tallies::default();

        // The primary shard's change log may have writes that another shard has lost. So it gets a new id, and its
        // readers start again.
        if view.has_outbox() && view.layout.is_home {
            view.change_position = Default::default();
        }

        let locks = view.lock_holders().filter(|(id, _)| view.is_tallied(*id));
        open_locks.extend(locks.map(|(id, coordinator)| (*group, coordinator, id)));
    }

    // A participant will count a decided transaction when it commits its lock. The coordinator has committed already,
    // so it counts now.
    for (participant, coordinator, id) in open_locks {
        if let Some(view) = views.get_mut(&coordinator)
            && view.decision_of(id).is_some()
        {
            view.tallies.add(Partner::Participant(participant), id);
        }
    }
}
