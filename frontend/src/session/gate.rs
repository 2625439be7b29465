//! The *gate* says what a command must pass before it runs. Sessions and pools both ask it.
//!
//! Each state of a tenant that delays, refuses or watches commands is a [`Check`], and [`Gate::requires`] says whether
//! it applies now. Usually none does. A session asks for each check at the point where it handles it. A pool goes
//! through [`Check::ALL`], and must say for each whether it handles it or needs the sessions (`plain/conditions.rs`).
//! So a new check does not compile until pools have a rule for it.
//!
//! Nothing forces sessions to handle a new check. Add its wait to `prepare_for` (`batch.rs`). For a refusal, also make
//! `may_begin_run` return false, because a run of commands skips the checks of `single.rs`.
//!
//! A pool's gate sees only the memory of the primary shard. `ready_shard` (`plain/sharded.rs`) checks the other shards.
//!
//! A [`Gate`] stores no answers, so they are current after any wait.
//!
//! | file in `gate/` | how a session |
//! |---|---|
//! | `waits.rs` | delays a command |
//! | `refusals.rs` | refuses it |
//! | `redirects.rs` | sends its client to the leader |

mod redirects;
mod refusals;
mod waits;

use quorate_common::config::ReadMode;
use quorate_common::metrics::Metrics;
use quorate_keyspace::View;

pub(super) use self::refusals::{MONITORS, is_of_http};
pub(super) use self::waits::MAY_CHANGE;
use super::Session;
use crate::connection::state::State;
use crate::context::Shared;
use crate::dispatch::{Call, Class, Permit, slices};

/// Defines [`Check`] together with the list of its variants, so that the list cannot miss one.
macro_rules! checks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A state in which commands cannot simply run.
        #[derive(Clone, Copy)]
        pub(super) enum Check {
            $($(#[$doc])* $name,)*
        }

        impl Check {
            /// Every check.
            pub(super) const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

checks! {
    /// The member is loading the tenant's data. Most commands are refused.
    Loading,
    /// The tenant has joined other sites, and still copies their data. Commands on keys are refused.
    FirstCopy,
    /// The users have changed since the connection's login was checked.
    ChangedUsers,
    /// This member may have missed a change of the users. A command whose user no leader checks again, such as a local
    /// read, waits for a newer copy.
    OutdatedUsers,
    /// The tenant has a rate cap, so each command must be paid for.
    RateCaps,
    /// CLIENT PAUSE delays writes, or all commands.
    Pause,
    /// A client has called MONITOR, and must see each command in order.
    Monitors,
    /// Eviction is far behind. Commands that need memory wait for it.
    Eviction,
    /// The data exceeds `maxmemory` or another limit, and eviction cannot help. Commands that need memory are refused.
    Maxmemory,
    /// Unread replies to writes fill the tenant's local account. Writes that return values wait (`write_replies.rs`).
    WriteReplies,
}

/// What the commands of one connection, or of all connections of a pool, must pass.
#[derive(Clone, Copy)]
pub(super) struct Gate<'a> {
    shared: &'a Shared,
    state: &'a State,
    /// The metrics whose limits of memory apply: those of the command's shard, or else those of the tenant.
    memory: &'a Metrics,
}

impl<'a> Gate<'a> {
    /// The gate for connections with this state, before their commands have a shard.
    #[inline]
    pub(super) fn of_tenant(shared: &'a Shared, state: &'a State) -> Self {
        Self { shared, state, memory: &shared.metrics }
    }

    /// Whether a check applies now. Always inlined, so that a caller pays only for the check that it names.
    #[inline(always)]
    pub(super) fn requires(self, check: Check) -> bool {
        let shared = self.shared;
        match check {
            Check::Loading => !shared.is_loaded(),
            Check::FirstCopy => shared.is_joining(),
            Check::ChangedUsers => shared.users.version() != self.state.users_version,
            Check::OutdatedUsers => shared.users.is_outdated(),
            Check::RateCaps => shared.rate_caps.are_set(),
            Check::Pause => shared.pauses.has_any(),
            Check::Monitors => shared.hub.is_monitored(),
            Check::Eviction => self.memory.is_eviction_behind(),
            Check::Maxmemory => self.memory.is_memory_used_up(),
            Check::WriteReplies => shared.metrics.local.is_full_of_write_replies(),
        }
    }

    /// How reads make sure that they are current. READONLY allows stale ones, unless `linearizable-readonly` is set.
    #[inline]
    pub(super) fn read_mode(self) -> ReadMode {
        let settings = &self.shared.settings;
        let accepts_stale_reads = self.state.read_only && !settings.linearizable_readonly();
        if accepts_stale_reads { ReadMode::Local } else { settings.read_mode() }
    }
}

/// What calls cost under the cap on written bytes.
pub(super) fn written_bytes<'c>(calls: impl Iterator<Item = Call<'c>>) -> usize {
    let writes = calls.filter(|call| call.entry.class == Class::Write);
    writes.map(|call| call.request.wire_bytes()).sum()
}

impl Session {
    /// The gate for the present command.
    #[inline(always)]
    pub(super) fn gate(&self) -> Gate<'_> {
        Gate { shared: &self.shared, state: &self.state, memory: self.memory() }
    }

    /// See [`Gate::read_mode`].
    pub(super) fn read_mode(&self) -> ReadMode {
        self.gate().read_mode()
    }

    /// See [`Check::Maxmemory`].
    pub(super) fn memory_is_used_up(&self) -> bool {
        self.gate().requires(Check::Maxmemory)
    }

    /// The metrics that account for the memory of the present command's shard.
    #[inline]
    pub(super) fn memory(&self) -> &Metrics {
        self.route.shard().map_or(&self.shared.metrics, |shard| shard.engine().memory())
    }

    /// Returns the flags of a call. A script's flags depend on what it declares about itself.
    pub(super) fn flags_of(&self, permit: Permit<'_>) -> u32 {
        if !permit.entry.runs_script || !self.shared.is_loaded() {
            return permit.entry.flags;
        }
        let view = self.shared.groups().primary().engine().known(View::clone);
        view.flags_of_call(permit.keyspace(), &slices(permit.request))
    }

    /// Whether a command with any of these flags is queued for EXEC.
    fn queued(&self, flags: u32) -> bool {
        let multi = self.state.multi.iter();
        multi.flat_map(|multi| &multi.queued).any(|queued| queued.flags & flags != 0)
    }
}
