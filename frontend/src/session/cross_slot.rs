//! Blocking commands with keys of several slots. The session drives the rounds of a [`CrossSlotCall`], and ends it
//! between two of them, so a timeout never leaves an unknown outcome.

use std::time::Duration;

use quorate_common::hub::Take;
use quorate_keyspace::Admission;
use quorate_keyspace::commands::{DividedCommand, Operation};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::CROSS_SLOT_CALLS;
use quorate_keyspace::spec::flag;
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::{Caller, CrossSlotCall};
use tokio::time::{Instant, sleep_until};

use super::Session;
use super::blocking::{End, LONGEST, UNBLOCKED};
use super::gate::MAY_CHANGE;
use crate::dispatch::{Admitted, Permit, admit_in};

impl Session {
    /// Whether the tenant's feature level allows these commands.
    pub(super) fn has_cross_slot_calls(&self) -> bool {
        self.shared.level() >= CROSS_SLOT_CALLS
    }

    /// Whether a run that needs several shards is such a command. Without BLOCK, reads of streams count too, to avoid
    /// copies.
    pub(super) fn is_cross_slot_call(&self, run: Admitted<'_>) -> bool {
        run.len() == 1 && run.first().entry.has(flag::BLOCKING) && self.has_cross_slot_calls()
    }

    /// Runs a blocking command with keys of several slots.
    pub(super) async fn cross_slot_call(&mut self, call: Admitted<'_>) {
        let permit = call.first();
        let command = DividedCommand::parse(permit.request.args(), self.shared.env.wall_ms());
        self.divided_call(permit, command, None).await;
    }

    /// Runs a blocking command with keys of several slots, once it is parsed. `waiting_since`: when it began to wait in
    /// the tenant's only shard.
    pub(super) async fn divided_call(
        &mut self,
        permit: Permit<'_>,
        command: Result<DividedCommand, CmdError>,
        waiting_since: Option<Instant>,
    ) {
        let end = match command {
            Ok(command) => self.run_rounds(permit, command, waiting_since).await,
            Err(error) => Some(End::Error(error)),
        };
        self.state.written = self.route.group(&self.shared).acknowledged();
        let cached = self.begin_read(self.shared.groups().primary(), std::iter::once((self.state.db, permit)));
        // The shards have not tracked these reads, and revision 0 invalidates them at once. A client may cache a null
        // reply too.
        let seen = matches!(end, Some(End::Reply(_) | End::Timeout)).then_some(Some(0));
        self.end_blocking(end).await;
        self.end_read(cached, seen);
    }

    /// Returns `None` if the client has gone.
    async fn run_rounds(
        &mut self,
        permit: Permit<'_>,
        command: DividedCommand,
        waiting_since: Option<Instant>,
    ) -> Option<End> {
        let router = self.shared.groups().clone();
        let client = self.client.clone();
        let pops = command.operation == Operation::Pop;
        let timeout_ms = command.timeout_ms;
        let limit = timeout_ms.filter(|ms| *ms > 0).map(Duration::from_millis);
        let began = waiting_since.unwrap_or_else(Instant::now);
        let deadline = router.primary().timeout_of_call(began, limit.unwrap_or(LONGEST).min(LONGEST));
        let caller = Caller {
            db: self.state.db,
            proto: self.state.proto,
            read_mode: self.read_mode(),
            client: self.sender(std::iter::once(permit)),
        };
        let mut call = CrossSlotCall::new(router, command, caller, waiting_since.is_some());
        let mut blocked = waiting_since.map(|_| client.blocking.begin(limit.is_some()));
        loop {
            let Admission { user, version, no_touch, .. } = self.state.admission();
            let user = user.map(<[u8]>::to_vec);
            let admission = Admission { user: user.as_deref(), version, no_touch, ..Admission::DEFAULT };
            let found = if pops {
                self.unless_closed(call.round(&admission)).await?
            } else {
                // A transaction that is dropped would keep its locks until the leaders end it.
                let notices = self.may_notify(Take::All);
                self.socket.meanwhile(notices, call.round(&admission)).await
            };
            match found {
                Ok(Some(reply)) => return Some(End::Reply(vec![reply])),
                Ok(None) if timeout_ms.is_none() => return Some(End::Timeout),
                Ok(None) => {}
                // To dispatch the command again would cost it its place, and `$` would get another meaning.
                Err(error) if error == ExecError::USERS_CHANGED || error == ExecError::PAUSED => {
                    match self.admit_again(permit, error).await? {
                        Ok(()) => continue,
                        Err(error) => return Some(End::Error(error)),
                    }
                }
                Err(error) => return Some(End::Failed(error)),
            }
            let blocked = &*blocked.get_or_insert_with(|| client.blocking.begin(limit.is_some()));
            let wait = async {
                tokio::select! {
                    biased;
                    request = blocked.requested() => {
                        let _ = request.done.send(true);
                        Some(if request.with_error { End::Error(UNBLOCKED) } else { End::Timeout })
                    }
                    () = client.dismissed() => Some(End::Dismissed),
                    () = sleep_until(deadline) => Some(End::Timeout),
                    () = call.notified() => None,
                }
            };
            if let Some(end) = self.unless_closed(wait).await? {
                return Some(end);
            }
        }
    }

    /// Checks a command again after its user has changed, or after a pause. Returns `None` if the connection has to
    /// end.
    async fn admit_again(&mut self, permit: Permit<'_>, refusal: ExecError) -> Option<Result<(), CmdError>> {
        if let Err(error) = self.readmit(refusal.into()).await {
            return Some(Err(error));
        }
        if !self.unpaused(permit.entry.has(MAY_CHANGE)).await || !self.follow_users() {
            return None;
        }
        let admitted = admit_in(self.state.db, self.state.user.as_deref(), &[Ok(*permit)]).map(drop);
        if admitted.is_err() {
            self.log_denial(self.state.db, &permit, &permit.entry.full_name);
        }
        Some(admitted)
    }
}
