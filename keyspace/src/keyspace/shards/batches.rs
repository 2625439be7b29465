//! Locks with a batch: the units of several clients, or a pipeline, share one transaction across shards.
//!
//! Each unit runs as it would alone, with its own admission, client, limits and reply. Waiting calls run between the
//! units, and between the commands of a pipeline.

use crate::base::error::{CmdError, Corrupt};
#[cfg(madsim)]
use crate::base::mutants::{self, Mutant};
use crate::base::reply::ReplyBuf;
use crate::base::wire;
use crate::entry::{Commands, Unit};
use crate::keyspace::shards::transactions::runs_script;
use crate::keyspace::units::Sender;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{Decision, ShardLock, TransactionId};

/// No client sees it, because the member then runs each request alone.
const HAS_WAITING_CALLS: CmdError = CmdError::fixed("ERR a call waits for a key of the batch");

impl KeyspaceState {
    /// Whether the coordinator of a batch may get copies of these keys. If not, writes the reply. This shard would
    /// learn only the result of all units, so one could take an element for which a call has waited.
    pub(super) fn lends_to_batch(&self, keys: &[&[u8]], out: &mut ReplyBuf) -> bool {
        let is_awaited = |key: &&[u8]| (0..self.databases()).any(|db| self.waiters.steps(db, key, 1) > 0);
        let has_calls = !self.waiters.is_empty() && keys.iter().any(is_awaited);
        if has_calls {
            out.fail(&HAS_WAITING_CALLS);
        }
        !has_calls
    }

    /// Ends a lock with a batch, and runs its units. The coordinator also gets the values of the other shards.
    pub(super) fn run_batch(
        &mut self,
        (id, lock): (TransactionId, &ShardLock<'_>),
        decision: &mut Decision,
        values: Option<&[&[u8]]>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let (mut units, mut has_script) = (Vec::new(), false);
        for (client, unit) in lock.units()? {
            let unit = Unit::read(unit)?;
            has_script |= runs_script(&unit, &mut Vec::new())?;
            let Unit::Commands(commands) = unit else {
                return Err(Corrupt::Bytes { what: "lock", why: "unknown kind of unit in a batch" });
            };
            units.push((commands, sender.map(|(owner, _)| owner).zip(client)));
        }
        #[cfg(madsim)]
        if let Some(first) = units.first().map(|(commands, _)| commands.admission)
            && mutants::on(Mutant::FirstAdmissionForAll)
        {
            units.iter_mut().for_each(|(commands, _)| commands.admission = first);
        }
        if has_script || values.is_some() && lock.gathers {
            // Invariant: readers get a state with the lock, because other shards may have committed already.
            self.show_state();
        }
        // Waiting calls cannot run under a lock.
        self.remove_lock(id, lock);
        self.revision = self.revision.max(decision.revision);
        let own_now_ms = std::mem::replace(&mut self.now_ms, decision.now_ms);
        let buffer = |_| if out.is_muted() { ReplyBuf::muted() } else { ReplyBuf::new(out.proto()) };
        let mut replies: Vec<ReplyBuf> = units.iter().map(buffer).collect();
        match values {
            None if lock.gathers => self.install(id, lock, &decision.changes)?,
            Some(values) if lock.gathers => {
                decision.changes = self.run_gathered(lock, &units, values, &mut replies)?.into();
                decision.revision = self.revision;
            }
            _ => {
                for ((commands, sender), out) in units.iter().zip(&mut replies) {
                    self.begin_locked_unit(commands, out);
                    self.run_commands(&mut commands.clone(), *sender, &mut Vec::new(), out)?;
                    self.serve_ready()?;
                }
            }
        }
        self.now_ms = self.now_ms.max(own_now_ms);
        for reply in replies {
            let mut length = Vec::new();
            wire::put_len(&mut length, reply.bytes().len());
            out.raw(&length);
            out.raw(reply.bytes());
        }
        Ok(())
    }

    /// Begins a unit that its lock has admitted. No user can have changed since, because that needs the whole shard.
    pub(super) fn begin_locked_unit(&mut self, commands: &Commands<'_>, out: &mut ReplyBuf) {
        self.open_account();
        self.admit(&commands.admission, out);
        out.set_proto(commands.proto);
    }
}
