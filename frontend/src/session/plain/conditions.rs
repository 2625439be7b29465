//! What a pool can serve: which commands ([`Pipeline`]), and in which states of the tenant ([`pass_gate`]).
//!
//! A session checks both before it lends its connection, to avoid a futile loan. The pool checks them again for each
//! request, and only that check decides. The conditions on the connection itself are in `lending.rs`.

use quorate_common::config::ReadMode;
use quorate_keyspace::level::{EXACT_SCRIPT_REPLIES, SHARED_UNITS};
use quorate_keyspace::spec::{Group, Sharding, flag};

use crate::connection::pool::Terms;
use crate::connection::state::State;
use crate::context::Shared;
use crate::dispatch::{Call, Class};
use crate::session::gate::{Check, Gate};
use crate::session::runs::returns_value;

/// The kinds of commands that a pool runs. Only commands of one kind run together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::session) enum Kind {
    Reads,
    Writes,
    /// Scripts that have written before on this member. Others must be tried as reads first (`scripts.rs`).
    Scripts,
}

/// Checks whether a pool can run a client's pipeline: commands of one kind, and at most one write with a long reply.
#[derive(Default)]
pub(in crate::session) struct Pipeline {
    /// The kind of its commands; `None` before the first one.
    pub(in crate::session) kind: Option<Kind>,
    /// Whether it has a write whose reply can be as long as a value, such as GETDEL.
    pub(super) returns_value: bool,
}

impl Pipeline {
    /// Adds the next call. Returns false if the pipeline needs a session because of it.
    #[inline]
    pub(in crate::session) fn add(&mut self, shared: &Shared, call: &Call<'_>) -> bool {
        // The replies of a unit are held together. Only a session looks up how many values fit (`runs.rs`).
        if call.entry.class == Class::Write && returns_value(call) {
            if self.returns_value {
                return false;
            }
            self.returns_value = true;
        }

        let Some(kind) = kind_of(shared, call) else { return false };
        let first_kind = *self.kind.get_or_insert(kind);
        kind == first_kind
    }
}

/// The kind of a call, or `None` if it needs a session.
#[inline]
fn kind_of(shared: &Shared, call: &Call<'_>) -> Option<Kind> {
    // Sessions do extra work for commands that wait, publish or administer, for scripts and search indexes, and for the
    // patterns of SORT.
    let entry = call.entry;
    let is_plain = !entry.has(flag::BLOCKING | flag::MAY_REPLICATE | flag::ADMIN)
        && !matches!(entry.meta.group, Group::Scripting | Group::Search)
        && entry.meta.sharding != Sharding::Patterns;

    // Below `EXACT_SCRIPT_REPLIES`, a script's reply can be incomplete. Splitting the replies of a shared unit would
    // then add those of other clients to it. The first argument identifies the script: its source, its digest or the
    // name of its function.
    let is_known_writer =
        || shared.level() >= EXACT_SCRIPT_REPLIES && shared.writing_scripts.contains(&call.request[1]);

    match entry.class {
        Class::Read if is_plain => Some(Kind::Reads),
        Class::Write if is_plain => Some(Kind::Writes),
        Class::Write if entry.runs_script && is_known_writer() => Some(Kind::Scripts),
        _ => None,
    }
}

/// Shows that a pool may run the commands that it has received so far.
#[derive(Clone, Copy)]
pub(in crate::session) struct Passed {
    pub(super) read_mode: ReadMode,
}

/// Returns `None` if the tenant or the member is in a state that sessions must handle. `terms` and `state` describe the
/// connections.
pub(in crate::session) fn pass_gate(shared: &Shared, terms: &Terms, state: &State) -> Option<Passed> {
    let gate = Gate::of_tenant(shared, state);
    let read_mode = gate.read_mode();
    for &check in Check::ALL {
        if needs_session(check, read_mode) && gate.requires(check) {
            return None;
        }
    }

    // After a change of the timeout, the sessions must set their timers again.
    let are_terms_current = shared.settings.timeout() == terms.timeout;
    let may_serve = are_terms_current && suits_shards(shared, terms);
    may_serve.then_some(Passed { read_mode })
}

/// Whether a pool gives its connections back while a check applies.
#[inline]
fn needs_session(check: Check, read_mode: ReadMode) -> bool {
    match check {
        // A round pays for each pipeline, and gives back only those that have to wait (`round.rs`).
        Check::RateCaps => false,
        // In the other modes, the shard checks the user of each command again, in a state that is current.
        Check::OutdatedUsers => read_mode == ReadMode::Local,
        // Each session must check its login.
        Check::ChangedUsers => true,
        // A pool's commands do not run in the order in which it would show them.
        Check::Monitors => true,
        // Some commands must wait or fail, and a pool does neither.
        Check::Loading | Check::FirstCopy | Check::Pause | Check::Eviction | Check::Maxmemory | Check::WriteReplies => {
            true
        }
    }
}

/// Whether a pool with these terms can use the tenant's shards.
#[inline]
fn suits_shards(shared: &Shared, terms: &Terms) -> bool {
    let Some(router) = shared.ready() else { return false };
    match router.routes() {
        // Only sessions send redirects. With several shards, `sharded.rs` looks at the leader of each shard instead.
        None => !wants_redirects(shared, terms) || router.primary().group().is_leader(),
        // At a lower level, a leader would let a unit wait for locks, and so delay all clients that share the unit.
        Some(_) => shared.level() >= SHARED_UNITS,
    }
}

/// Whether the clients may want a redirect from a member that does not lead.
pub(super) fn wants_redirects(shared: &Shared, terms: &Terms) -> bool {
    terms.follows_redirects || shared.redirects(None)
}
