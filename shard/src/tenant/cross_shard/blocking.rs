//! Blocking commands whose keys have several slots. No shard can serve them alone, so the client's member repeats two
//! steps:
//!
//! 1. It runs the command without waiting. A pop reads the types of all keys, and then pops from the first that exists.
//! 2. If that finds nothing, it leaves a call in each shard that only notifies
//!    (`keyspace/src/state/blocking/notifiers.rs`), and waits.
//!
//! The calls stay from one round to the next, so a client that loses an element to another one keeps its place.
//!
//! The command's *sources* are the keys from which it may take something. A [`DividedCommand`] has two commands for
//! each source: a *probe*, which only reads whether there is anything, and a *part*, which runs on that source alone.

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
use quorate_keyspace::{ALL_BUCKETS, Admission, Colocation, Proto, ReplyBuf};
use tokio::time::{sleep, timeout};

use super::plan::elements_of;
use super::{CrossShardRequest, not_done};
use crate::shard::calls::PAUSE;
use crate::shard::calls::notifying::Notifier;
use crate::shard::executor::{ClientCommand, ExecError, Executor, Permitted, ReadReplies, Unit};
use crate::tenant::router::{Retries, Router};

/// No entry shows that a pending entry has become idle, so XREADGROUP with CLAIM looks again after this time at the
/// latest.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// The reply to the probe of a pop's source that does not exist.
const NO_SUCH_KEY: &str = "+none\r\n";

/// The keys of a list that belong to one shard.
struct KeysOfShard {
    shard: Arc<Executor>,
    /// Their positions in the list.
    indexes: Vec<usize>,
}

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
    /// The mode of its reads. Local reads could miss an element, so they are always linearizable.
    pub read_mode: ReadMode,
    /// See [`Unit::sent_by`].
    pub client: Option<u64>,
}

/// A blocking command on several slots, from its start to its reply. Dropping it removes its calls from the shards.
pub struct CrossSlotCall {
    router: Router,
    command: DividedCommand,
    caller: Caller,
    /// The notifying calls: one for each shard, or none.
    notifiers: Vec<Notifier>,
    /// Whether the client has been blocked. From then on, it outlasts elections and moves, and ignores keys of other
    /// types.
    has_waited: bool,
}

impl CrossSlotCall {
    /// Begins a command that has passed the permission check. `has_waited`: it was blocked before the tenant's first
    /// split.
    pub fn new(router: Router, command: DividedCommand, mut caller: Caller, has_waited: bool) -> Self {
        caller.read_mode = caller.read_mode.linearizable();
        Self { router, command, caller, notifiers: Vec::new(), has_waited }
    }

    /// Runs one round. Returns `None` if it has found nothing; then call [`CrossSlotCall::notified`]. Only the future
    /// of a pop may be dropped before its end.
    ///
    /// # Errors
    /// Like [`Executor::commit`]. After [`ExecError::USERS_CHANGED`], the call can go on with another admission, and
    /// after [`ExecError::PAUSED`] once the pause has ended.
    pub async fn round(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        let primary = self.router.primary().clone();
        let mut retries = Retries::default();
        loop {
            // A notification from now on causes another round, because the attempt may miss its element.
            self.notifiers.iter().for_each(Notifier::reset);

            let may_wait = self.command.timeout_ms.is_some();
            let result = match self.attempt(admission).await {
                Ok(None) if may_wait && self.notifiers.is_empty() => self.register().await,
                result => result,
            };

            // After a change of the users or a pause, the client goes on, and keeps its place.
            let error = match result {
                Err(error) if error != ExecError::USERS_CHANGED && error != ExecError::PAUSED => error,
                result => return result,
            };

            // Otherwise this client would keep notifications from those behind it.
            self.notifiers.clear();
            if error == ExecError::MOVED && retries.pause(primary.write_timeout()).await {
                continue;
            }

            // A blocked client keeps waiting through errors that change nothing and pass, such as an election.
            let is_transient =
                matches!(error, ExecError::NotDone(_)) && !error.is_final() && !primary.group().is_removed();
            return if self.has_waited && is_transient { Ok(None) } else { Err(error) };
        }
    }

    /// Waits until another round may find something.
    pub async fn notified(&mut self) {
        self.has_waited = true;

        // The last round has failed, so nothing will notify.
        if self.notifiers.is_empty() {
            return sleep(PAUSE).await;
        }

        let first = select_all(self.notifiers.iter().map(|notifier| Box::pin(notifier.notified())));
        let first = async {
            let (is_registered, _index, _others) = first.await;
            is_registered
        };
        let is_registered = match self.command.min_idle_ms {
            Some(idle_ms) => {
                let limit = Duration::from_millis(idle_ms).clamp(PAUSE, CLAIM_INTERVAL);
                timeout(limit, first).await.unwrap_or(true)
            }
            None => first.await,
        };

        // A shard has removed its call, for example in a move. The next round registers in all shards again.
        if !is_registered {
            self.notifiers.clear();
        }
    }

    /// Leaves a notifying call in each shard. Returns the reply of a shard that refuses it.
    async fn register(&mut self) -> Result<Option<Bytes>, ExecError> {
        let shards = self.shards_of(self.command.sources())?;
        let add = |sources: &KeysOfShard| {
            let shard = sources.shard.clone();
            let call = self.command.notifying_call(self.caller.db, &sources.indexes);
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

    /// Runs the command without waiting. `None` if it finds nothing.
    async fn attempt(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        match self.command.operation {
            Operation::Pop | Operation::Move => self.take_element(admission).await,
            Operation::Read => self.read_streams(admission).await,
            Operation::ReadGroup => self.read_groups(admission).await,
        }
    }

    /// Pops or moves from the first source that has an element.
    async fn take_element(&self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        let Caller { db, proto, .. } = self.caller;

        // A read-only tenant rejects the command even if its keys are empty. The shard decides, because this member may
        // lag.
        let may_be_rejected =
            !self.has_waited && self.router.primary().engine().known(|view| view.read_only().is_some());

        for (index, key_type) in self.probe_sources().await?.into_iter().enumerate() {
            // At first, a key of another type causes an error. A blocked client ignores it, as in Redis.
            let is_missing = key_type == NO_SUCH_KEY && !may_be_rejected;
            let is_ignored = self.has_waited && !self.command.has_elements(&key_type);
            if is_missing || is_ignored {
                continue;
            }

            // The destination of a move may be in another shard.
            let part = self.command.part(index);
            let reply = if self.command.operation == Operation::Move {
                self.run(admission, &[part]).await?.swap_remove(0)
            } else {
                let shard = self.shard_of(&self.command.sources()[index], &self.router.colocation())?;
                shard.try_pop(proto, admission, db, &part).await?
            };

            // Another client may have taken the element since the probe.
            if !is_null(&reply) {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    /// XREAD: reads all streams at one instant.
    async fn read_streams(&mut self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        // The id `$` means the stream's last id at the start, so the first round only looks that up.
        let command = &self.command;
        let read_of = |index| if command.needs_last_id(index) { command.probe(index) } else { command.part(index) };
        let reads: Vec<_> = (0..command.sources().len()).map(read_of).collect();
        let replies = self.run(admission, &reads).await.map_err(without_effect)?;

        let mut found = Vec::new();
        for (index, reply) in replies.into_iter().enumerate() {
            if CmdError::is_in(&reply) {
                return Ok(Some(reply));
            }
            if self.command.needs_last_id(index) {
                self.command.set_last_id(index, &reply);
            } else {
                found.push(reply);
            }
        }
        Ok(self.join_streams(&found))
    }

    /// XREADGROUP: delivers the entries of all streams in one transaction.
    async fn read_groups(&self, admission: &Admission<'_>) -> Result<Option<Bytes>, ExecError> {
        // A command that fails must deliver nothing. So the first stream that will fail runs alone, and returns the
        // error.
        let failed_probe = self.probe_sources().await?.iter().position(|reply| CmdError::is_in(reply));
        let first_failing = failed_probe.into_iter().chain(self.command.invalid_id).min();
        if let Some(index) = first_failing {
            let replies = self.run(admission, &[self.command.part(index)]).await?;
            if let Some(reply) = self.join_streams(&replies) {
                return Ok(Some(reply));
            }
        }

        let parts: Vec<_> = (0..self.command.sources().len()).map(|index| self.command.part(index)).collect();
        Ok(self.join_streams(&self.run(admission, &parts).await?))
    }

    /// Joins the replies for single streams. Delivered entries take precedence over an error, which the next command
    /// finds again.
    fn join_streams(&self, replies: &[Bytes]) -> Option<Bytes> {
        // A reply with entries is an array of one stream in RESP2, and a map of one in RESP3.
        let headers: [&[u8]; 2] = [b"*1\r\n", b"%1\r\n"];
        let streams: Vec<&[u8]> =
            replies.iter().filter_map(|reply| headers.iter().find_map(|header| reply.strip_prefix(*header))).collect();
        if streams.is_empty() {
            return replies.iter().find(|reply| CmdError::is_in(reply)).cloned();
        }

        let mut out = ReplyBuf::new(self.caller.proto);
        match self.caller.proto {
            Proto::Resp2 => out.array(streams.len()),
            Proto::Resp3 => out.map(streams.len()),
        }
        for stream in streams {
            out.raw(stream);
        }
        Some(out.take())
    }

    /// Returns the reply to the probe of each source. The shards need not show one instant.
    async fn probe_sources(&self) -> Result<Vec<Bytes>, ExecError> {
        let shards = self.shards_of(self.command.sources())?;
        let probe = |sources: &KeysOfShard| {
            let shard = sources.shard.clone();
            let probes = Vec::from_iter(sources.indexes.iter().map(|index| self.command.probe(*index)));
            // A probe does not count as a use of its key.
            let unit = self.unit(&Admission { no_touch: true, ..Admission::MEMBER }, &probes);
            async move { shard.read_unit(self.caller.read_mode, unit).await.map(ReadReplies::joined) }
        };
        let shard_replies = join_all(shards.iter().map(probe).collect::<Vec<_>>()).await;

        // The replies return to the order of the sources.
        let mut replies = vec![Bytes::new(); self.command.sources().len()];
        for (KeysOfShard { indexes, .. }, shard_reply) in shards.iter().zip(shard_replies) {
            for (index, reply) in indexes.iter().zip(split_replies(&shard_reply?, indexes.len())) {
                replies[*index] = reply;
            }
        }
        Ok(replies)
    }

    /// Runs commands on the call's keys as one transaction, and returns the reply to each.
    async fn run(&self, admission: &Admission<'_>, commands: &[Vec<Bytes>]) -> Result<Vec<Bytes>, ExecError> {
        let Caller { db, read_mode, client, .. } = self.caller;
        let read_mode = if self.command.operation == Operation::Read { Some(read_mode) } else { None };

        // A lack of memory rejects a move only before its client is blocked.
        let needs_memory = self.command.operation == Operation::Move && !self.has_waited;

        let shards = self.shards_of(self.command.keys())?;
        let reply = if let [KeysOfShard { shard, .. }] = &shards[..] {
            match read_mode {
                Some(mode) => shard.read_unit(mode, self.unit(admission, commands)).await?.joined(),
                None if needs_memory && !shard.engine().has_memory() => {
                    return Err(not_done(shard.engine().memory().out_of_memory()));
                }
                None => shard.commit(self.unit(admission, commands).sent_by(client)).await?.concat().into(),
            }
        } else {
            let request = CrossShardRequest {
                head: self.head(),
                admission: *admission,
                commands: commands.iter().map(|args| (db, Derived(args))).collect(),
                read_mode,
                view: None,
                buckets: ALL_BUCKETS,
                client,
                needs_memory,
            };
            let routes = self.router.routes().ok_or(ExecError::MOVED)?;
            routes.run(request).await?.reply
        };

        Ok(split_replies(&reply, commands.len()))
    }

    fn head(&self) -> UnitHead<'static> {
        UnitHead { kind: UnitKind::Transaction, proto: self.caller.proto, watches: &[] }
    }

    /// A transaction of these commands.
    fn unit(&self, admission: &Admission<'_>, commands: &[Vec<Bytes>]) -> Unit {
        Unit::admitted(self.head(), admission, commands.iter().map(|args| (self.caller.db, Derived(args))))
    }

    /// Groups keys by their shards.
    fn shards_of(&self, keys: &[Bytes]) -> Result<Vec<KeysOfShard>, ExecError> {
        let colocation = self.router.colocation();
        let mut shards = BTreeMap::new();
        for (index, key) in keys.iter().enumerate() {
            let shard = self.shard_of(key, &colocation)?;
            let entry = shards.entry(shard.group().id());
            entry.or_insert_with(|| KeysOfShard { shard, indexes: Vec::new() }).indexes.push(index);
        }
        Ok(shards.into_values().collect())
    }

    /// The shard of a key, once it supports notifying calls.
    fn shard_of(&self, key: &[u8], colocation: &Colocation) -> Result<Arc<Executor>, ExecError> {
        let shard = self.router.of_slot(colocation.slot_of(key));

        // The shard is new, or reaches the level a moment after the primary one. So the caller should retry.
        if shard.engine().level() < CROSS_SLOT_CALLS {
            return Err(ExecError::MOVED);
        }
        Ok(shard)
    }
}

/// The replies to the commands of a transaction. If it has failed as a whole, each gets that error.
fn split_replies(reply: &Bytes, commands: usize) -> Vec<Bytes> {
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
