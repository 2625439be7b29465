//! *Inspections*: reads of this member's replica by server commands, which have no handler in the keyspace.
//!
//! An inspection is never forwarded, and passes no barrier. A caller that needs the latest keys uses
//! [`Executor::run_on_leader`] first. As for any read, a key that the leader reports as expired stays expired under the
//! next leader (`expiry.rs`).

use quorate_keyspace::{Moment, View};
use tokio::time::Instant;

use super::{ExecError, Executor};

impl Executor {
    /// Runs `look` on this member's state. It may run several times, and only its last run counts. The caller has
    /// passed a barrier if it needs one.
    pub async fn inspect(&self, look: &mut (dyn FnMut(&View, &Moment) + Send)) -> Result<(), ExecError> {
        let deadline = self.begin()?;
        let mut moment = self.engine.moment();
        loop {
            let ((), used) = self.unless_disk_hangs(self.engine.look_at(moment, &mut *look)).await?;

            let Some(next) = self.next_inspection(used, deadline).await? else { return Ok(()) };
            moment = next;
        }
    }

    /// Like [`Executor::inspect`], but on another thread, so that `look` may scan keys on flash. Returns the result of
    /// the last run.
    pub async fn inspect_off_thread<T: Send + 'static>(
        &self,
        look: impl Fn(&View, &Moment) -> T + Clone + Send + 'static,
    ) -> Result<T, ExecError> {
        let deadline = self.begin()?;
        let mut moment = self.engine.moment();
        loop {
            let view = self.engine.current();
            let look = look.clone();
            let work = self.engine.read_off_thread(move || (look(&view, &moment), moment));
            let Some((found, used)) = self.unless_disk_hangs(work).await? else {
                return Err(ExecError::invalid("the command failed on this member; see its log"));
            };

            let Some(next) = self.next_inspection(used, deadline).await? else { return Ok(found) };
            moment = next;
        }
    }

    /// Judges an inspection by the moment that it has used. Returns `None` if its result is valid, and otherwise the
    /// moment at which to repeat it.
    async fn next_inspection(&self, used: Moment, deadline: Instant) -> Result<Option<Moment>, ExecError> {
        // This check follows the inspection, so that it also finds a replica that has gone meanwhile.
        if !self.group.is_leader() {
            self.check_replica()?;
        }
        self.check_undisputed()?;
        // A key has moved or is locked. The session dispatches the command again in both cases.
        if used.obstacle().is_some() {
            return Err(ExecError::MOVED);
        }

        // A follower cannot commit an expiry, and its inspections do not promise the latest state.
        let must_commit_expiry = used.hidden() > 0 && self.group.is_leader();
        if !must_commit_expiry {
            return Ok(None);
        }

        let Err(failure) = self.advance_time::<()>(deadline).await else {
            return Ok(Some(self.engine.applied_moment()));
        };

        // The entry has failed. Either the error is final, or the inspection starts again at the present time, after a
        // pause.
        match self.end_of(failure, deadline).await {
            Some(result) => result.map(|()| None),
            None => Ok(Some(self.engine.moment())),
        }
    }
}
