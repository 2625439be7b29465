//! Asks the leader about its latest state, for requests that are not commands on keys: WATCH, the version of the users,
//! and server commands.
//!
//! A query has two halves. The first runs on the client's member, and finds the leader with [`Executor::at_leader`].
//! The second, whose name ends in `_here`, runs on the leader. `peers.rs` calls it for other members, so it returns its
//! result in encoded form.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_keyspace::level::USERS;
use quorate_keyspace::reply::Proto;
use quorate_keyspace::{Moment, View};
use tokio::time::Instant;

use super::wire::Request;
use super::{Attempt, ExecError, Executor, NO_GRACE};

impl Executor {
    /// Repeats a request that changes nothing until a leader has answered it. `here` answers it if this member leads.
    /// Otherwise `request` goes to the leader, and `accept` converts the response.
    pub(super) async fn at_leader<T, F: Future<Output = Attempt<T>>>(
        &self,
        request: impl Fn() -> Request,
        here: impl Fn(Instant) -> F,
        accept: impl Fn(Bytes) -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        let deadline = self.begin()?;
        loop {
            let attempt = match self.leader_elsewhere() {
                None => {
                    // The answer counts only if the replica was intact throughout.
                    let trust = self.engine.integrity().trust();
                    let attempt = here(deadline).await;
                    if self.engine.integrity().holds(trust) { attempt } else { Attempt::Again }
                }
                Some(leader) => match self.ask(leader, request().encode().into(), deadline, NO_GRACE).await {
                    Attempt::Done(Ok(answer)) => Attempt::Done(accept(answer.joined())),
                    Attempt::Done(Err(error)) => Attempt::Done(Err(error)),
                    Attempt::Again => Attempt::Again,
                },
            };

            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    /// Like [`Executor::at_leader`], for a request whose response is one big-endian number.
    pub(super) async fn number_of_leader<F: Future<Output = Attempt<Bytes>>>(
        &self,
        request: Request,
        here: impl Fn(Instant) -> F,
    ) -> Result<u64, ExecError> {
        let mut response = self.at_leader(|| request.clone(), here, Ok).await?;
        response.try_get_u64().map_err(ExecError::invalid)
    }

    /// The [revisions of keys for WATCH](View::revision_for_watch). Each key comes with its database.
    ///
    /// Without keys, returns the revision of the keyspace, and then the version of the users if they were ever changed.
    pub async fn revisions(&self, keys: &[(u16, Bytes)]) -> Result<Vec<u64>, ExecError> {
        let here = |deadline| self.revisions_here(keys, deadline);
        let response = self.at_leader(|| Request::Revisions(keys.to_vec()), here, Ok).await?;

        let (numbers, _) = response.as_chunks();
        Ok(numbers.iter().copied().map(u64::from_be_bytes).collect())
    }

    /// The leader's half of [`Executor::revisions`].
    pub(super) async fn revisions_here(&self, keys: &[(u16, Bytes)], deadline: Instant) -> Attempt<Bytes> {
        let look = |keyspace: &View, moment: &Moment| {
            let mut out = BytesMut::with_capacity(8 * keys.len());
            if keys.is_empty() {
                out.put_u64(keyspace.revision());
                let users_version = keyspace.users().version;
                if users_version > 0 {
                    out.put_u64(users_version);
                }
            }
            for (db, key) in keys {
                out.put_u64(keyspace.revision_for_watch(moment, *db, key));
            }
            out.freeze()
        };
        self.fresh(deadline, |moment| self.engine.look_at(moment, look)).await
    }

    /// A revision that includes every write that was acknowledged before this call.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn latest_revision(&self) -> Result<u64, ExecError> {
        match self.revisions(&[]).await?.first() {
            Some(revision) => Ok(*revision),
            // An older leader returns only the revisions of keys, and so no number here.
            None => Err(ExecError::unavailable(
                "The leader runs an older version that does not support this; nothing was done. Upgrade all members",
            )),
        }
    }

    /// A version of the users that includes every change that was acknowledged before this call.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn latest_users(&self, mode: ReadMode) -> Result<u64, ExecError> {
        if self.engine.level() < USERS {
            // The leader may run a version that does not know `Request::Users`.
            let numbers = self.revisions(&[]).await?;
            return Ok(numbers.get(1).copied().unwrap_or(0));
        }
        self.number_of_leader(Request::Users(mode.linearizable()), |deadline| self.users_here(mode, deadline)).await
    }

    /// The leader's half of [`Executor::latest_users`].
    pub(super) async fn users_here(&self, mode: ReadMode, deadline: Instant) -> Attempt<Bytes> {
        if let Some(failure) = self.confirm_leadership(mode, deadline).await {
            return failure;
        }

        let version = self.engine.with(|keyspace| keyspace.users().version);
        Attempt::Done(Ok(Bytes::from(version.to_be_bytes().to_vec())))
    }

    /// Runs a server command on the leader, because its reply depends on the latest keys. `None` means that this member
    /// leads and has passed a barrier, so that the caller must run the command here.
    pub async fn run_on_leader(&self, proto: Proto, db: u16, args: &[Bytes]) -> Result<Option<Bytes>, ExecError> {
        let request = || Request::Server { proto, db, args: args.to_vec() };
        let here = |deadline| async move {
            match self.barrier(deadline).await {
                Some(failure) => failure,
                None => Attempt::Done(Ok(None)),
            }
        };
        self.at_leader(request, here, |reply| Ok(Some(reply))).await
    }
}
