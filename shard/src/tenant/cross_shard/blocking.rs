//! Blocking commands whose keys have several slots. No shard can serve them alone, so the client's member repeats two
//! steps:
//!
//! 1. It runs the command without waiting. A pop reads the types of all keys, and then pops from the first that exists.
//! 2. If that finds nothing, it leaves a call in each shard that only notifies
//!    (`keyspace/src/state/blocking/notifiers.rs`), and waits.
//!
//! The calls stay from one round to the next, so a client that loses an element to another one keeps its place.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_all};
use quorate_common::config::ReadMode;
use quorate_keyspace::commands::{DividedCommand, Operation};
use quorate_keyspace::entry::{UnitHead, UnitKind};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::CROSS_SLOT_CALLS;
use quorate_keyspace::{ALL_BUCKETS, Admission, Proto, ReplyBuf};
use tokio::time::{sleep, timeout};

use super::CrossShardRequest;
use super::plan::elements_of;
use crate::shard::calls::PAUSE;
use crate::shard::calls::notifying::Notifier;
use crate::shard::executor::{ClientCommand, ExecError, Executor, Permitted, ReadReplies, Refusal, Unit};
use crate::tenant::router::{Retries, Router};

/// No entry shows that a pending entry has become idle, so XREADGROUP with CLAIM looks again after this time at the
/// latest.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// A shard, and the positions of its keys in a list.
type KeysOfShard = (Arc<Executor>, Vec<usize>);

/// A part of a command that has passed the permission check, or a read of its keys.
#[derive(Clone, Copy)]
struct Derived<'a>(&'a [Bytes]);

impl<'a> ClientCommand<'a> for Derived<'a> {
    fn args(&self) -> &'a [Bytes] {
        self.0
    }
}

impl<'a> Permitted<'a> for Derived<'a> {}

/// The client of a [`CrossSlotCall`].
#[derive(Clone, Copy)]
pub struct Caller {
    /// Its database.
    pub db: u16,
    /// The protocol version of its replies.
    pub proto: Proto,
    /// The mode of its reads. Local reads could miss an element, so they use the lease.
    pub read_mode: ReadMode,
    /// See [`Unit::sent_by`].
    pub client: Option<u64>,
}

/// See the module's documentation. Dropping it removes its calls from the shards.
pub struct CrossSlotCall {
    router: Router,
    command: DividedCommand,
    caller: Caller,
    /// One for each shard, or none.
    notifiers: Vec<Notifier>,
    /// From then on, the client outlasts elections and moves, and ignores keys of other types.
    has_waited: bool,
}

impl CrossSlotCall {
    /// Begins a command that has passed the permission check. `has_waited`: it was blocked before the tenant's first
    /// split.
    pub fn new(router: Router, command: DividedCommand, mut caller: Caller, has_waited: bool) -> Self {
        if caller.read_mode == ReadMode::Local {
            caller.read_mode = ReadMode::Lease;
        }
        Self { router, command, caller, notifiers: Vec::new(), has_waited }
    }

    /// Runs one round. Returns `None` if it has found nothing; then call [`CrossSlotCall::notified`]. Only the future
    /// of a pop may be dropped before its end.
    ///
    /// # Errors
    /// Like [`Executor::commit`]. After [`ExecError::USERS_CHANGED`], the call can go on with another admission.
    pub async fn round(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        let (primary, mut retries) = (self.router.primary().clone(), Retries::default());
        loop {
            self.notifiers.iter().for_each(Notifier::reset);
            let result = match self.attempt(admission).await {
                Ok(None) if self.notifiers.is_empty() && self.command.timeout_ms.is_some() => self.register().await,
                result => result,
            };
            let error = match result {
                Err(error) if error != ExecError::USERS_CHANGED => error,
                result => return result,
            };
            // Otherwise this client would keep notifications from those behind it.
            self.notifiers.clear();
            if error == ExecError::MOVED && retries.pause(primary.write_timeout()).await {
                continue;
            }
            let may_pass = matches!(error, ExecError::NotDone(_)) && !error.is_final() && !primary.group().is_removed();
            return if self.has_waited && may_pass { Ok(None) } else { Err(error) };
        }
    }

    /// Waits until another round may find something.
    pub async fn notified(&mut self) {
        self.has_waited = true;
        if self.notifiers.is_empty() {
            return sleep(PAUSE).await;
        }
        let any = select_all(self.notifiers.iter().map(|notifier| Box::pin(notifier.notified())));
        let any = async { any.await.0 };
        let still_wait = match self.command.min_idle_ms {
            Some(ms) => timeout(Duration::from_millis(ms).clamp(PAUSE, CLAIM_INTERVAL), any).await.unwrap_or(true),
            None => any.await,
        };
        if !still_wait {
            self.notifiers.clear();
        }
    }

    /// Leaves a notifying call in each shard. Returns the reply of a shard that refuses it.
    async fn register(&mut self) -> Result<Option<Bytes>, ExecError> {
        let shards = self.shards_of(self.command.sources())?;
        let add = |(shard, sources): &KeysOfShard| {
            let (shard, call) = (shard.clone(), self.command.notifying_call(self.caller.db, sources));
            async move { shard.add_notifier(call).await }
        };
        for added in join_all(shards.iter().map(add).collect::<Vec<_>>()).await {
            match added.map_err(without_effect)? {
                Ok(notifier) => self.notifiers.push(notifier),
                Err(refusal) => return Ok(Some(refusal)),
            }
        }
        Ok(None)
    }

    async fn attempt(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        match self.command.operation {
            Operation::Pop | Operation::Move => self.take_element(admission).await,
            Operation::Read => self.read_streams(admission).await,
            Operation::ReadGroup => self.read_groups(admission).await,
        }
    }

    async fn take_element(&self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        let Caller { db, proto, .. } = self.caller;
        // A read-only tenant rejects the command even if its keys are empty. The shard decides, because this member may
        // lag.
        let may_fail = !self.has_waited && self.router.primary().engine().known(|view| view.read_only().is_some());
        for (nth, kind) in self.probe_sources().await?.into_iter().enumerate() {
            if kind == "+none\r\n" && !may_fail || self.has_waited && !self.command.has_elements(&kind) {
                continue;
            }
            let part = self.command.part(nth);
            let reply = if self.command.operation == Operation::Move {
                self.run(admission, &[part]).await?.swap_remove(0)
            } else {
                let (shard, _) = self.shards_of(&self.command.sources()[nth..=nth])?.swap_remove(0);
                shard.try_pop(proto, admission, db, &part).await?
            };
            if !is_null(&reply) {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    async fn read_streams(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        let command = &self.command;
        let line = |nth| if command.needs_last_id(nth) { command.probe(nth) } else { command.part(nth) };
        let lines: Vec<_> = (0..command.sources().len()).map(line).collect();
        let mut found = Vec::new();
        for (nth, reply) in self.run(admission, &lines).await.map_err(without_effect)?.into_iter().enumerate() {
            if CmdError::is_in(&reply) {
                return Ok(Some(reply));
            }
            if self.command.needs_last_id(nth) {
                self.command.set_last_id(nth, &reply);
            } else {
                found.push(reply);
            }
        }
        Ok(self.join_streams(&found))
    }

    async fn read_groups(&self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        // A command that fails must deliver nothing. So the first stream that will fail runs alone, and returns the
        // error.
        let missing = self.probe_sources().await?.iter().position(|reply| CmdError::is_in(reply));
        if let Some(nth) = missing.into_iter().chain(self.command.invalid_id).min()
            && let Some(reply) = self.join_streams(&self.run(admission, &[self.command.part(nth)]).await?)
        {
            return Ok(Some(reply));
        }
        let lines: Vec<_> = (0..self.command.sources().len()).map(|nth| self.command.part(nth)).collect();
        Ok(self.join_streams(&self.run(admission, &lines).await?))
    }

    /// Joins the replies for single streams. Delivered entries take precedence over an error, which the next command
    /// finds again.
    fn join_streams(&self, replies: &[Bytes]) -> Option<Bytes> {
        let heads: [&[u8]; 2] = [b"*1\r\n", b"%1\r\n"];
        let streams: Vec<&[u8]> =
            replies.iter().filter_map(|reply| heads.iter().find_map(|head| reply.strip_prefix(*head))).collect();
        if streams.is_empty() {
            return replies.iter().find(|reply| CmdError::is_in(reply)).cloned();
        }
        let mut out = ReplyBuf::new(self.caller.proto);
        match self.caller.proto {
            Proto::Resp2 => out.array(streams.len()),
            Proto::Resp3 => out.map(streams.len()),
        }
        streams.into_iter().for_each(|stream| out.raw(stream));
        Some(out.take())
    }

    /// Returns the reply to the probe of each source. The shards need not show one instant.
    async fn probe_sources(&self) -> Result<Vec<Bytes>, ExecError> {
        let shards = self.shards_of(self.command.sources())?;
        let probe = |(shard, sources): &KeysOfShard| {
            let (shard, lines) = (shard.clone(), Vec::from_iter(sources.iter().map(|nth| self.command.probe(*nth))));
            let unit = self.unit(&Admission { no_touch: true, ..Admission::MEMBER }, &lines);
            async move { shard.read_unit(self.caller.read_mode, unit).await.map(ReadReplies::joined) }
        };
        let mut probed = vec![Bytes::new(); self.command.sources().len()];
        for ((_, sources), reply) in shards.iter().zip(join_all(shards.iter().map(probe).collect::<Vec<_>>()).await) {
            for (nth, reply) in sources.iter().zip(split(&reply?, sources.len())) {
                probed[*nth] = reply;
            }
        }
        Ok(probed)
    }

    /// Runs commands on the call's keys as one transaction, and returns the reply to each.
    async fn run(&self, admission: &Admission<'_>, lines: &[Vec<Bytes>]) -> Result<Vec<Bytes>, ExecError> {
        let Caller { db, read_mode, client, .. } = self.caller;
        let read_mode = (self.command.operation == Operation::Read).then_some(read_mode);
        let needs_memory = self.command.operation == Operation::Move && !self.has_waited;
        let reply = match (&self.shards_of(self.command.keys())?[..], read_mode) {
            ([(shard, _)], Some(mode)) => shard.read_unit(mode, self.unit(admission, lines)).await?.joined(),
            ([(shard, _)], None) if needs_memory && !shard.engine().has_memory() => {
                let error = shard.engine().memory().out_of_memory();
                return Err(ExecError::NotDone(Refusal::Forwarded(error.text().to_owned())));
            }
            ([(shard, _)], None) => shard.commit(self.unit(admission, lines).sent_by(client)).await?.concat().into(),
            _ => {
                let request = CrossShardRequest {
                    head: self.head(),
                    admission: *admission,
                    commands: lines.iter().map(|line| (db, Derived(line))).collect(),
                    read_mode,
                    buckets: ALL_BUCKETS,
                    client,
                    needs_memory,
                };
                self.router.routes().ok_or(ExecError::MOVED)?.run(request).await?.reply
            }
        };
        Ok(split(&reply, lines.len()))
    }

    fn head(&self) -> UnitHead<'static> {
        UnitHead { kind: UnitKind::Transaction, proto: self.caller.proto, watches: &[] }
    }

    fn unit(&self, admission: &Admission<'_>, lines: &[Vec<Bytes>]) -> Unit {
        Unit::admitted(self.head(), admission, lines.iter().map(|line| (self.caller.db, Derived(line))))
    }

    fn shards_of(&self, keys: &[Bytes]) -> Result<Vec<KeysOfShard>, ExecError> {
        let (mut shards, colocation) = (BTreeMap::new(), self.router.colocation());
        for (nth, key) in keys.iter().enumerate() {
            let shard = self.router.of_slot(colocation.slot_of(key));
            // It is new, or reaches the level a moment after the primary shard.
            if shard.engine().level() < CROSS_SLOT_CALLS {
                return Err(ExecError::MOVED);
            }
            shards.entry(shard.group().id()).or_insert_with(|| (shard, Vec::new())).1.push(nth);
        }
        Ok(shards.into_values().collect())
    }
}

/// Runs a transaction of reads in one shard.
/// The replies to the commands of a transaction. If it has failed as a whole, each gets that error.
fn split(reply: &Bytes, commands: usize) -> Vec<Bytes> {
    match elements_of(reply).filter(|replies| replies.len() == commands) {
        Some(replies) => replies.into_iter().map(|one| reply.slice_ref(one)).collect(),
        None => vec![reply.clone(); commands],
    }
}

/// The error of a step that changes no key, whether it has run or not.
fn without_effect(error: ExecError) -> ExecError {
    match error {
        ExecError::Unknown(_) => ExecError::silent_shard(),
        error => error,
    }
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}
