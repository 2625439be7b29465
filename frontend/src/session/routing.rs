//! Finds the shard of a command, and runs those that need several.
//!
//! The runs of a pipeline follow each other, so it takes effect in order. A run stays within one shard, unless
//! `pipelines.rs` extends it. If a shard refuses a run because its keys have moved, the session dispatches the same
//! commands again.

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_common::metrics::cross_slot::BLOCKING_COMMAND;
use quorate_keyspace::args::is;
use quorate_keyspace::commands::scripting::has_libraries;
use quorate_keyspace::commands::{Reach, SORT_SPANS_SLOTS};
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::Proto;
use quorate_keyspace::spec::{self, Join, Sharding, flag};
use quorate_keyspace::{ALL_BUCKETS, Buckets, Colocation, View};
use quorate_raft::GroupId;
use quorate_shard::shard::executor::{ExecError, Executor, Refusal, ViewDemand};
use quorate_shard::tenant::{CrossShardRequest, ReadView, Retries, Routes};

use super::Session;
use crate::connection::contention::Counted;
use crate::context::Shared;
use crate::dispatch::{Admitted, Call, Class, Permit, Resolved, SessionOp, slices};
use crate::masters::own_shards;

/// Maximum number of commands whose shards are looked up ahead.
pub(super) const AHEAD: usize = 128;

/// The subcommands of DEBUG whose first argument is a key.
const DEBUG_OF_KEY: [&str; 5] = ["object", "digest-value", "damage-memory", "listpack", "htstats-key"];
const DIGEST: CmdError = CmdError::fixed("ERR With several shards, use DEBUG DIGEST-VALUE for one key at a time");

/// Why a request cannot run in a tenant with several shards: its kind for the operator, and the error.
type CrossSlot = (&'static str, CmdError);

const BLOCKING: CrossSlot = (
    BLOCKING_COMMAND,
    CmdError::fixed(
        "CROSSSLOT With several shards, the keys of a blocking command need one hash tag, as in {queue}high and {queue}low",
    ),
);
const SORT: CrossSlot = ("SORT with patterns that lack the hash tag of its key", SORT_SPANS_SLOTS);
const MIGRATE: CrossSlot = (
    "MIGRATE with keys of several slots",
    CmdError::fixed("CROSSSLOT With several shards, MIGRATE takes the keys of one slot at a time"),
);
const IDEMPOTENT: CrossSlot = (
    "a write with an idempotency key and keys of several slots",
    CmdError::fixed(
        "CROSSSLOT With several shards, the keys of a write with an idempotency key need one hash tag; nothing was done",
    ),
);

/// Where a command runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Target {
    /// In the tenant's primary shard.
    #[default]
    Primary,
    Shard(GroupId),
    CrossShard,
    Nowhere(CmdError),
}

/// The values of `pipeline-order`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Strict,
    Key,
}

/// The route of the session's present command.
#[derive(Default)]
pub(super) struct Route {
    /// `None` while the tenant has one shard.
    pub(super) routes: Option<Arc<Routes>>,
    pub(super) target: Target,
    pub(super) retries: Retries,
    /// Set if the present run spans shards. `target` is then that of its first command.
    pub(super) span: Option<Order>,
    /// The number of next commands that run shard by shard, because they could not span shards.
    pub(super) shard_by_shard: usize,
    /// Set if the present batch has had a strict run that spans shards.
    pub(super) strict_pipeline: Option<Counted>,
    /// For KEYS of a Cluster client: the buckets that this master must list.
    covered: Option<Buckets>,
}

impl Route {
    /// The group of the command; the primary shard unless it has one.
    #[inline]
    pub(super) fn group<'a>(&'a self, shared: &'a Shared) -> &'a Arc<Executor> {
        self.shard().unwrap_or_else(|| shared.groups().primary())
    }

    #[inline]
    pub(super) fn shard(&self) -> Option<&Arc<Executor>> {
        let Target::Shard(id) = self.target else { return None };
        self.routes.as_ref()?.group(id)
    }
}

/// Whether a call may wait.
pub(super) fn may_block(call: &Call<'_>) -> bool {
    if !call.entry.has(flag::BLOCKING) {
        return call.entry.blocks();
    }
    let optional = call.entry.meta.args.iter().any(|arg| arg.token == Some("BLOCK"));
    !optional || call.request.iter().skip(1).any(|arg| arg.eq_ignore_ascii_case(b"block"))
}

/// The reach of any call, and the slots of the keys that it names if they differ.
pub(super) fn reach_of(colocation: &Colocation, call: &Call<'_>) -> (Reach, Vec<u16>) {
    let args = slices(call.request);
    if let Some(command) = call.entry.keyspace_row() {
        let reach = colocation.reach(command, &args);
        let keys = if reach == Reach::Slots { colocation.keys(command, &args) } else { Vec::new() };
        return (reach, keys.into_iter().map(|key| colocation.slot_of(key)).collect());
    }
    let slots: Vec<u16> = match (call.entry.meta.sharding, &args[..]) {
        (Sharding::SlotArgument, [_, _, slot, ..]) => {
            parse_int(slot).and_then(|slot| u16::try_from(slot).ok()).into_iter().collect()
        }
        (Sharding::TaggedCursor, [_, cursor, ..]) => vec![quorate_keyspace::slot_of(cursor)],
        (Sharding::Debug, [_, sub, key, ..]) if DEBUG_OF_KEY.iter().any(|name| is(sub, name)) => {
            vec![colocation.slot_of(key)]
        }
        _ => spec::keys_of(call.entry.meta, &args)
            .into_iter()
            .flatten()
            .map(|(at, _)| colocation.slot_of(args[at]))
            .collect(),
    };
    match slots.first() {
        None => (Reach::Nothing, slots),
        Some(first) if slots.iter().all(|slot| slot == first) => (Reach::Slot(*first), Vec::new()),
        Some(_) => (Reach::Slots, slots),
    }
}

/// The shard that owns all of these slots, if one does.
fn target_of(routes: &Routes, mut slots: impl Iterator<Item = u16>) -> Target {
    let Some(first) = slots.next().map(|slot| routes.owner(slot)) else { return Target::Primary };
    if slots.all(|slot| routes.owner(slot) == first) { Target::Shard(first) } else { Target::CrossShard }
}

impl Session {
    /// Finds the route of the next command.
    #[inline]
    pub(super) fn find_route(&mut self, call: &Resolved<'_>) {
        self.route.routes = self.shared.ready().and_then(|router| router.routes());
        let target = self.route.routes.as_ref().zip(call.as_ref().ok()).map(|(routes, call)| self.target(routes, call));
        self.aim(target.unwrap_or_default());
    }

    fn aim(&mut self, target: Target) {
        (self.route.target, self.route.span, self.route.covered) = (target, None, None);
        if self.route.routes.is_some() {
            // Each shard has its own revisions.
            self.state.written = self.route.group(&self.shared).acknowledged();
        }
    }

    fn cross_slot_refusal(&self, call: &Call<'_>, reach: Reach) -> Option<CrossSlot> {
        let is_once = self.state.idempotency_key.is_some() && call.entry.class == Class::Write;
        match reach {
            Reach::Unknown => Some(SORT),
            Reach::Slots if may_block(call) && !self.has_cross_slot_calls() => Some(BLOCKING),
            Reach::Slots if call.entry.session_op() == Some(SessionOp::Migrate) => Some(MIGRATE),
            Reach::Slots | Reach::Everything if is_once => Some(IDEMPOTENT),
            _ => None,
        }
    }

    fn target(&self, routes: &Routes, call: &Call<'_>) -> Target {
        let (reach, slots) = reach_of(routes.colocation(), call);
        if let Some((_, error)) = self.cross_slot_refusal(call, reach) {
            return Target::Nowhere(error);
        }
        let is_digest = |sub: &[u8], keys: usize| is(sub, "digest") || is(sub, "digest-value") && keys > 1;
        if call.entry.meta.sharding == Sharding::Debug
            && matches!(&slices(call.request)[..], [_, sub, keys @ ..] if is_digest(sub, keys.len()))
        {
            return Target::Nowhere(DIGEST);
        }
        match reach {
            // Its record has the first slot.
            Reach::Nothing if self.state.idempotency_key.is_some() && call.entry.class != Class::Server => {
                Target::Shard(routes.owner(0))
            }
            Reach::Nothing => Target::Primary,
            Reach::Around(_) if call.entry.meta.sharding == Sharding::Cursor => Target::CrossShard,
            Reach::Slot(slot) | Reach::Around(slot) => Target::Shard(routes.owner(slot)),
            // A shard serves a waiting call only if its keys share a slot.
            Reach::Slots if may_block(call) => Target::CrossShard,
            Reach::Slots => target_of(routes, slots.into_iter()),
            Reach::Database | Reach::Everything | Reach::Unknown => Target::CrossShard,
        }
    }

    /// Finds the route of a transaction.
    pub(super) fn route_transaction<'c>(&mut self, calls: impl Iterator<Item = Permit<'c>>, watches: &[Watch]) {
        self.route.routes = self.shared.groups().routes();
        let is_once = self.state.idempotency_key.is_some();
        let colocation = self.shared.groups().colocation();
        let mut slots = Vec::new();
        let mut is_whole = false;
        let mut refusal = None;
        for permit in calls.filter(|permit| self.route.routes.is_some() || is_once || is_sort(permit)) {
            match reach_of(&colocation, &permit) {
                // A page of SCAN can reach any slot of its shard.
                (Reach::Around(_), _) if permit.entry.meta.sharding == Sharding::Cursor => is_whole = true,
                (Reach::Slot(slot) | Reach::Around(slot), _) => slots.push(slot),
                (Reach::Unknown, _) => refusal = Some(SORT),
                (Reach::Database | Reach::Everything, _) => is_whole = true,
                (_, several) => slots.extend(several),
            }
        }
        slots.extend((is_once && slots.is_empty()).then_some(0));
        slots.extend(
            watches
                .iter()
                .filter(|_| self.route.routes.is_some() || is_once)
                .map(|watch| colocation.slot_of(&watch.name())),
        );
        let refusal =
            refusal.or((is_once && (is_whole || slots.iter().any(|slot| *slot != slots[0]))).then_some(IDEMPOTENT));
        let target = match (&self.route.routes, refusal) {
            (None, refusal) => {
                refusal.inspect(|(kind, _)| self.count_cross_slot(kind));
                Target::Primary
            }
            (Some(_), Some((_, error))) => Target::Nowhere(error),
            (Some(_), None) if is_whole => Target::CrossShard,
            (Some(routes), None) => target_of(routes, slots.into_iter()),
        };
        self.aim(target);
    }

    /// The calls at the start that have the shard of the first.
    pub(super) fn within_shard<'c, 'r>(&self, calls: &'c [Resolved<'r>]) -> &'c [Resolved<'r>] {
        let Some(routes) = &self.route.routes else { return calls };
        let is_alike = |call: &&Resolved<'_>| {
            matches!(self.route.target, Target::Primary | Target::Shard(_))
                && call.as_ref().is_ok_and(|call| self.target(routes, call) == self.route.target)
        };
        &calls[..1 + calls[1..].iter().take(AHEAD).take_while(is_alike).count()]
    }

    /// In a tenant with one shard, counts the commands that one with several would refuse.
    #[inline]
    pub(super) fn note_cross_slot(&self, run: Admitted<'_>) {
        let may_be_cross_slot = |permit: &Permit<'_>| {
            permit.entry.has(flag::BLOCKING)
                || is_sort(permit)
                || permit.entry.class == Class::Server
                || self.state.idempotency_key.is_some()
        };
        for permit in run.iter().filter(may_be_cross_slot) {
            let (reach, _) = reach_of(&self.shared.groups().colocation(), &permit);
            self.cross_slot_refusal(&permit, reach).inspect(|(kind, _)| self.count_cross_slot(kind));
        }
    }

    fn count_cross_slot(&self, kind: &str) {
        self.shared.metrics.cross_slot.count(kind, self.shared.env.wall_ms());
    }

    /// The buckets that commands on whole databases read. Cluster clients send these to each master.
    fn own_buckets(&self, routes: &Routes) -> Buckets {
        let own = || own_shards(routes).fold(0, |all, (_, buckets)| all | buckets);
        if self.redirects() { self.route.covered.unwrap_or_else(own) } else { ALL_BUCKETS }
    }

    /// Like [`Session::own_buckets`], but all buckets for a member that leads no shard.
    fn visible_buckets(&self, routes: &Routes) -> Buckets {
        let buckets = self.own_buckets(routes);
        if buckets == 0 { ALL_BUCKETS } else { buckets }
    }

    /// Whether this client's listings of several shards use a read view. Stale reads do without the leaders.
    pub(super) fn lists_one_instant(&self) -> bool {
        self.read_mode() != ReadMode::Local && self.shared.groups().has_read_views()
    }

    /// Takes a view of the shards with these buckets, for commands that read keys.
    pub(super) async fn view_of_keys(
        &mut self,
        buckets: Buckets,
        notices: Option<(Proto, Take)>,
    ) -> Result<ReadView, ExecError> {
        let demand = ViewDemand::new(self.read_mode(), self.shared.settings.write_timeout()).with_keys();
        // Boxed, to keep the future of every session small.
        self.socket.meanwhile(notices, Box::pin(self.shared.groups().read_view(&demand, buckets))).await
    }

    /// Takes a view if some of these commands list keys, and none needs the log. Tracking may need it for unnamed keys.
    pub(super) async fn view_for_listings(
        &mut self,
        calls: &[Permit<'_>],
        buckets: Buckets,
        notices: Option<(Proto, Take)>,
    ) -> Result<Option<ReadView>, ExecError> {
        let only_reads = calls.iter().all(|permit| permit.entry.class == Class::Read && !permit.entry.runs_script);
        let lists =
            calls.iter().any(|permit| matches!(permit.entry.meta.sharding, Sharding::Database(_) | Sharding::Cursor));
        if !(only_reads && lists && self.lists_one_instant()) || self.caches_unnamed_keys(calls.iter().copied()) {
            return Ok(None);
        }
        self.view_of_keys(buckets, notices).await.map(Some)
    }

    /// Runs one command that needs several shards.
    pub(super) async fn cross_shard(&mut self, call: Admitted<'_>) {
        let (permit, Some(routes)) = (call.first(), self.route.routes.clone()) else { return };
        match permit.entry.meta.sharding {
            Sharding::Cursor => return self.scan(&routes, permit.request.args()).await,
            Sharding::Database(Join::Union) if self.redirects() => {
                self.route.covered = Some(self.shared.masters.covered_by_keys().await);
            }
            Sharding::Database(Join::Sum) if self.own_buckets(&routes) == 0 => return self.out.int(0),
            Sharding::Database(_) if self.own_buckets(&routes) == 0 => return self.out.null(),
            _ => {}
        }
        let commands = vec![(self.state.db, permit)];
        let notices = self.may_notify(Take::Nothing);
        let buckets = self.visible_buckets(&routes);
        let reply = match self.view_for_listings(&[permit], buckets, notices).await {
            Ok(view) => self.run_cross_shard(commands, &[], view.as_ref(), self.state.proto, notices).await,
            Err(error) => Err(error),
        };
        match reply {
            Ok(reply) => {
                let reply = reply.strip_prefix(b"*1\r\n").map_or_else(|| reply.clone(), |one| reply.slice_ref(one));
                let repeated =
                    self.redirects().then(|| repeated_function_change(routes.primary(), &permit, &reply)).flatten();
                self.answer(vec![repeated.unwrap_or(reply)]).await;
            }
            Err(error) => self.fail(error, 1).await,
        }
    }

    /// Runs commands as one transaction on their shards, and returns its reply. With a `view`, they must only read.
    pub(super) async fn run_cross_shard(
        &mut self,
        commands: Vec<(u16, Permit<'_>)>,
        watches: &[Watch],
        view: Option<&ReadView>,
        proto: Proto,
        notices: Option<(Proto, Take)>,
    ) -> Result<Bytes, ExecError> {
        let routes = self.route.routes.clone().ok_or(ExecError::MOVED)?;
        let permits = || commands.iter().map(|(_, permit)| *permit);
        if permits().any(|permit| permit.entry.has(flag::MAY_REPLICATE)) {
            self.report_own_subscriptions().await;
        }
        let only_reads = permits().all(|permit| permit.entry.class == Class::Read);
        if only_reads {
            self.release_before_reads();
        }
        let cached = self.begin_cross_shard_reads(&routes, &commands);
        let admission = self.state.admission();
        let request = CrossShardRequest {
            head: UnitHead { kind: UnitKind::Transaction, proto, watches },
            admission,
            read_mode: only_reads.then(|| self.read_mode()),
            view,
            buckets: self.visible_buckets(&routes),
            client: self.sender(permits()),
            needs_memory: permits().any(|permit| self.flags_of(permit) & flag::DENYOOM != 0),
            commands: commands.clone(),
        };
        let joined = self.socket.meanwhile(notices, routes.run(request)).await;
        self.end_cross_shard_reads(cached, joined.as_ref().ok());
        if permits().any(|permit| super::scripts::manages_scripts(&permit)) {
            routes.primary().until_applied(routes.primary().acknowledged()).await;
        }
        joined.map(|joined| joined.reply)
    }

    /// The error if a transaction cannot run where it was routed.
    pub(super) fn refusal_of_shard<'c>(&self, mut calls: impl Iterator<Item = Permit<'c>>) -> Option<ExecError> {
        let is_full = self.route.shard().is_some() && self.state.idempotency_key.is_none() && self.memory_is_used_up();
        let error = match &self.route.target {
            Target::Nowhere(error) => error.clone(),
            _ if is_full && calls.any(|permit| self.flags_of(permit) & flag::DENYOOM != 0) => {
                self.memory().out_of_memory()
            }
            _ => return None,
        };
        Some(ExecError::NotDone(Refusal::Forwarded(error.text().to_owned())))
    }
}

#[inline]
fn is_sort(call: &Call<'_>) -> bool {
    call.entry.meta.sharding == Sharding::Patterns
}

/// Cluster clients send FUNCTION LOAD, RESTORE and DELETE to every master, but the first has changed all shards.
/// Returns the reply to such a repetition.
fn repeated_function_change(primary: &Executor, call: &Call<'_>, reply: &[u8]) -> Option<Bytes> {
    let error = CmdError::of_reply(reply)?;
    if call.entry.full_name == "function|delete" {
        return (error == CmdError::NO_LIBRARY).then(|| Bytes::from_static(b"+OK\r\n"));
    }
    if call.entry.full_name == "function|restore" {
        let is_same =
            error.is_library_conflict() && has_libraries(&primary.engine().known(View::clone), &call.request[2]);
        return is_same.then(|| Bytes::from_static(b"+OK\r\n"));
    }
    let name = error.existing_library()?.as_bytes();
    let is_same =
        primary.engine().known(|view| view.library(name).as_deref() == call.request.last().map(|source| &source[..]));
    is_same.then(|| [format!("${}\r\n", name.len()).as_bytes(), name, b"\r\n"].concat().into())
}
