//! Locks with a *batch*: the units of several clients, or a pipeline, share one transaction across shards.
//!
//! Each unit runs as it would alone, with its own admission, client, limits and reply. Blocking calls that wait are
//! served between the units, and between the commands of a pipeline. `transactions.rs` has the protocol.

use crate::base::error::{CmdError, Corrupt};
#[cfg(madsim)]
use crate::base::mutants::{self, Mutant};
use crate::base::reply::ReplyBuf;
use crate::base::wire;
use crate::entry::Unit;
use crate::keyspace::shards::parts::{ClientUnit, Commit, Execution, inner_reply, runs_script};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::Decision;

/// No client sees this error, because the member then runs each request alone.
pub(super) const HAS_WAITING_CALLS: CmdError = CmdError::fixed("ERR a call waits for a key of the batch");

/// The decoded part of a lock with a batch.
struct Batch<'a> {
    units: Vec<ClientUnit<'a>>,
    has_script: bool,
}

impl<'a> Batch<'a> {
    fn of(commit: Commit<'a>) -> Result<Self, Corrupt> {
        let mut units = Vec::new();
        let mut has_script = false;

        // All clients belong to the member that has proposed the step.
        let member = commit.sender.map(|(member, _)| member);
        for (client, encoded) in commit.lock.units()? {
            let unit = Unit::read(encoded)?;
            has_script |= runs_script(&unit, &mut Vec::new())?;

            let Unit::Commands(commands) = unit else {
                return Err(Corrupt::Bytes { what: "lock", why: "unknown kind of unit in a batch" });
            };
            units.push(ClientUnit { commands, sender: member.zip(client) });
        }

        #[cfg(madsim)]
        if let Some(first) = units.first().map(|unit| unit.commands.admission)
            && mutants::on(Mutant::FirstAdmissionForAll)
        {
            units.iter_mut().for_each(|unit| unit.commands.admission = first);
        }
        Ok(Self { units, has_script })
    }
}

impl KeyspaceState {
    /// Why the coordinator of a batch must not get copies of these keys. This shard would learn only the result of all
    /// units, so a later unit could take an element for which a blocking call has waited.
    pub(super) fn refusal_of_batch(&self, keys: &[&[u8]]) -> Option<CmdError> {
        // A new element causes work only if a call waits for its key.
        let is_awaited = |key: &&[u8]| (0..self.databases()).any(|db| self.waiters.steps(db, key, 1) > 0);
        let has_waiting_calls = !self.waiters.is_empty() && keys.iter().any(is_awaited);
        has_waiting_calls.then_some(HAS_WAITING_CALLS)
    }

    /// Ends a lock with a batch, and runs its units. Writes the reply to each, after its length.
    pub(super) fn run_batch(
        &mut self,
        commit: Commit<'_>,
        decision: &mut Decision,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let Batch { units, has_script } = Batch::of(commit)?;
        let execution = commit.execution();

        // Invariant: reads that run meanwhile get a state with the lock, because other shards may have committed
        // already.
        if has_script || matches!(execution, Execution::OnCopies { .. }) {
            self.show_state();
        }

        // The lock ends before the units run, because it would keep blocking calls from being served between them.
        self.remove_lock(commit.id, commit.lock);

        let own_now_ms = self.enter_time_of(decision);
        let mut replies: Vec<ReplyBuf> = units.iter().map(|_| inner_reply(out)).collect();
        match execution {
            Execution::OnOwnKeys => self.run_on_own_keys(commit, &units, &mut replies)?,
            Execution::OnCopies { values } => {
                self.run_on_copies(commit.lock, &units, values, decision, &mut replies)?
            }
            Execution::Install => self.install_changes(commit.id, commit.lock, &decision.changes)?,
        }
        self.leave_time_of_decision(own_now_ms);

        for reply in replies {
            let mut length = Vec::new();
            wire::put_len(&mut length, reply.bytes().len());
            out.raw(&length);
            out.raw(reply.bytes());
        }
        Ok(())
    }

    fn run_on_own_keys(
        &mut self,
        commit: Commit<'_>,
        units: &[ClientUnit<'_>],
        replies: &mut [ReplyBuf],
    ) -> Result<(), Corrupt> {
        for (unit, out) in units.iter().zip(replies) {
            self.begin_locked_unit(&unit.commands, out);
            if commit.was_tried {
                self.add_margin();
            }
            self.run_commands(&mut unit.commands.clone(), unit.sender, &mut Vec::new(), out)?;
            self.serve_ready()?;
        }
        Ok(())
    }
}
