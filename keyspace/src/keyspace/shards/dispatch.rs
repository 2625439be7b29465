//! Passes each step of a protocol between shards to the function that runs it.

use crate::base::buckets::Obstacle;
use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::keyspace::shards::parts::Role;
use crate::keyspace::shards::transactions::LockEnd;
use crate::keyspace::units::Sender;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::layout::Layout;
use crate::steps::{Step, StepReply};

impl KeyspaceState {
    /// Runs a step, and writes its reply.
    pub(in crate::keyspace) fn run_step(
        &mut self,
        step: Step<'_>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // The protocols need whole replies, so the limit for a client's reply does not apply.
        out.bound(usize::MAX);

        match step {
            // Transactions.
            Step::TakeLock(id, lock, keys) => self.take_lock(id, &lock, &keys, out)?,
            Step::Lock(id, lock, keys) => self.take_lock(id, &lock.into(), &keys, out)?,
            Step::TakeLockIfSmall { id, lock, keys, max_bytes } => {
                self.take_lock_if_small(id, &lock, &keys, max_bytes, out)?;
            }
            Step::Decide(id, decision, values) => {
                let role = Role::Coordinator { values: &values };
                self.end_lock(id, LockEnd::Commit(decision, role), sender, out)?;
            }
            Step::Commit(id, decision) => {
                self.end_lock(id, LockEnd::Commit(decision, Role::Participant), sender, out)?;
            }
            Step::Abort(id) => self.end_lock(id, LockEnd::Abort, sender, out)?,
            Step::Forget(ids) => {
                for id in ids {
                    self.remove_decision(id);
                }
                out.ok();
            }

            // New shards, and moves.
            Step::Found(databases, seed, level) => {
                if !self.is_created() {
                    self.create(databases, seed);
                    self.level = level;
                    self.layout = Layout::EMPTY;
                }
                out.ok();
            }
            Step::Release(outgoing) => self.begin_release(outgoing, out)?,
            Step::Adopt(adoption) if self.delays(&adoption) => Obstacle::Locked.put(out),
            Step::Adopt(adoption) => {
                self.adopt(adoption)?;
                out.ok();
            }
            Step::Drop(number) => {
                self.drop_released(number);
                out.ok();
            }

            // Colocation rules.
            Step::Colocate(rules) => self.colocate(rules, out),
            Step::Stage(id, name, piece) if self.changes_rules(id) => {
                self.add_piece(name, piece);
                out.ok();
            }
            Step::Stage(..) => out.raw(&StepReply::Unknown.encode()),
            Step::ClearRecords => self.clear_records(out),

            // The change log.
            Step::Collect { relayed, bytes } => self.collect_records(relayed, bytes, out),
            Step::Append(append) => self.append_records(&append, out)?,
        }
        Ok(())
    }
}
