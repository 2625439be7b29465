//! One round of a pool: reads the ready sockets, parses their pipelines, and starts what can run together.
//!
//! A round never waits. Local reads, and reads under the lease, run within it. Everything that needs another member or
//! the log continues in a task of its own, or in the queues of `sharded.rs`.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_common::resp::{Command, Limits};

use super::sharded::Sharded;
use super::{Bundle, CONNECTION_STEPS, Kind, Parsed, Pipeline, PoolServer, Received, give_back_all, spawn};
use crate::connection::pool::Slot;
use crate::dispatch::Call;
use crate::server::catalog_of;
use crate::session::READ_COMMANDS;
use crate::session::effort::Size;
use crate::session::gate::{Check, Gate, written_bytes};
use crate::session::socket::{IDLE_READ_BYTES, READ_BYTES};

/// A round takes no further connection once its requests have this many steps: about a millisecond with their system
/// calls.
const ROUND_STEPS: u64 = 4000;

thread_local! {
    /// The read buffer of all pools on this thread. Invariant: it is empty between two rounds, so it affects no result.
    static INPUT: Cell<BytesMut> = Cell::default();
}

/// The pipelines of a round in a tenant with one shard, sorted by how they run.
#[derive(Default)]
struct Bundles {
    /// All pipelines of reads. Every pipeline is first parsed into this bundle's commands, so that reads need no move.
    reads: Bundle,
    /// The single writes, which share a unit.
    writes: Bundle,
    /// The single scripts. If a script crashes every member, an operator has to skip its unit in the log. That must not
    /// discard plain writes, so scripts have their own unit.
    scripts: Bundle,
    /// The pipelines that need a unit each.
    units: Vec<Bundle>,
}

impl Bundles {
    /// Puts a pipeline into its bundle. Its commands are those of `self.reads` from position `first` on.
    #[inline]
    fn sort_in(&mut self, received: Received, pipeline: &Pipeline, first: usize) {
        if pipeline.kind == Some(Kind::Reads) {
            self.reads.pipelines.push(received);
            return;
        }

        // The commands of a unit share its `write-memory-limit`, so one may fail because of other clients. A single
        // command can then be repeated, but several could not be repeated in their order. Also, the replies of a unit
        // are in memory together, so a write that returns a value of any size gets its own unit.
        let can_share_unit = received.commands == 1 && !pipeline.returns_value;
        if can_share_unit {
            let bundle = if pipeline.kind == Some(Kind::Scripts) { &mut self.scripts } else { &mut self.writes };
            bundle.commands.extend(self.reads.commands.pop());
            bundle.pipelines.push(received);
        } else {
            let commands = self.reads.commands.split_off(first);
            self.units.push(Bundle { pipelines: vec![received], commands });
        }
    }
}

/// A pipeline that the pool can run.
struct Accepted {
    pipeline: Pipeline,
    /// The steps of parsing it and checking its permissions.
    steps: u64,
}

impl PoolServer {
    /// Serves ready connections from the front of `slots`, until the round has done enough work. Returns the steps of
    /// that work, for the tenant's turn. They exclude running the commands, which the executor charges itself.
    pub(super) fn round(self: &Arc<Self>, slots: &mut VecDeque<Arc<Slot>>, sharded: &mut Sharded) -> u64 {
        let routes = self.shared.groups().routes();
        let has_rate_caps = Gate::of_tenant(&self.shared, &self.state).requires(Check::RateCaps);
        let mut buffer = INPUT.take();
        let mut bundles = Bundles::default();
        let mut steps = 0;

        // A longer request then goes to its session, which reserves memory for it.
        let read_bytes = if self.shared.metrics.local.headroom().has_plenty() { READ_BYTES } else { IDLE_READ_BYTES };

        while steps < ROUND_STEPS
            && let Some(slot) = slots.pop_front()
        {
            let Some(mut received) = self.receive(&slot, &mut buffer, read_bytes) else { continue };
            steps += CONNECTION_STEPS;

            // Most connections send one command, so one allocation usually lasts for the round.
            let commands = &mut bundles.reads.commands;
            if commands.capacity() == 0 {
                commands.reserve(slots.len().min(READ_COMMANDS) + 1);
            }

            let first = commands.len();
            let Some(accepted) = self.parse(&received.input, commands) else {
                commands.truncate(first);
                received.give_back();
                continue;
            };
            steps += accepted.steps;
            received.commands = commands.len() - first;

            if has_rate_caps && !self.pay_rate_caps(&mut received, &commands[first..]) {
                commands.truncate(first);
                received.give_back();
                continue;
            }

            // Any script may publish.
            received.connection.history.has_published |= accepted.pipeline.kind == Some(Kind::Scripts);
            match &routes {
                Some(routes) => sharded.add(routes, received, commands.drain(first..).collect(), &accepted.pipeline),
                None => bundles.sort_in(received, &accepted.pipeline, first),
            }
        }
        INPUT.set(buffer);

        // `send` and `start` pass the gate. That must follow the reads of the sockets: a client may have sent its
        // request because it knows of a change, such as CLIENT PAUSE.
        sharded.send();

        // Without steps, no connection had input.
        let has_bundles = steps > 0 && routes.is_none();
        if has_bundles {
            self.start(bundles);
        }
        steps
    }

    /// Reads the connection that waits in `slot` once. Returns `None` if it has no input, or has gone back to its
    /// session.
    #[inline]
    fn receive(&self, slot: &Slot, buffer: &mut BytesMut, read_bytes: usize) -> Option<Received> {
        debug_assert!(buffer.is_empty(), "invariant: the read buffer has no input of another connection");

        // Each input is split off the buffer. With twice the room, many small ones share an allocation.
        if buffer.capacity() < READ_BYTES {
            buffer.reserve(2 * READ_BYTES);
        }
        let connection = slot.receive(&mut (&mut *buffer).limit(read_bytes))?;
        let input = buffer.split().freeze();

        connection.client.count_input(&self.shared.metrics, input.len());
        self.shared.metrics.socket_reads.inc();
        Some(Received { connection, input, commands: 0 })
    }

    /// Appends the commands in `input` to `commands`. Returns `None` if the pipeline needs a session; the caller must
    /// then remove what was appended.
    fn parse(&self, input: &Bytes, commands: &mut Vec<Parsed>) -> Option<Accepted> {
        let limits = Limits { max_bulk_bytes: self.shared.settings.proto_max_bulk_len(), ..Limits::DEFAULT };
        let catalog = catalog_of(&self.shared);
        let level = self.shared.level();

        let mut pipeline = Pipeline::default();
        let mut size = Size::default();
        while size.bytes < input.len() {
            // Sessions wait for the rest of an incomplete request, and write all error replies.
            let request = Command::parse_whole(input, size.bytes, &limits)?;
            let call = catalog.call(&request, level).ok()?;
            if !pipeline.add(&self.shared, &call) || self.shared.disables(&request[0]) {
                return None;
            }

            size.add(&request);
            let Call { entry, first_arg, .. } = call;
            commands.push(Parsed { request, entry, first_arg });
        }

        // The session moves a long check of permissions to another thread.
        let check_steps = match &self.state.user {
            Some(user) if !user.is_unrestricted() => user.check_cost().steps(size.arguments, size.bytes),
            _ => 0,
        };
        if check_steps >= ROUND_STEPS {
            return None;
        }
        Some(Accepted { pipeline, steps: size.steps() + check_steps })
    }

    /// Pays for the `commands` of a pipeline at the tenant's rate caps. Returns false, and pays nothing, if they have
    /// to wait. Their session then joins the caps' queue.
    fn pay_rate_caps(&self, received: &mut Received, commands: &[Parsed]) -> bool {
        let caps = &self.shared.rate_caps;
        let written_bytes = written_bytes(commands.iter().map(Parsed::call));

        // A session divides a larger pipeline, so that other clients get their turns in between.
        let exceeds_portion = commands.len() > caps.requests.portion() || written_bytes > caps.written_bytes.portion();
        if exceeds_portion || !caps.try_take(commands.len(), written_bytes) {
            return false;
        }

        received.connection.history.prepaid_commands = commands.len();
        true
    }

    /// Starts the bundles of a round on the tenant's only shard, or gives their connections back.
    #[inline]
    fn start(self: &Arc<Self>, bundles: Bundles) {
        let Bundles { reads, writes, scripts, mut units } = bundles;
        units.extend([writes, scripts].into_iter().filter(|bundle| !bundle.pipelines.is_empty()));

        let Some(passed) = self.pass_gate() else {
            for bundle in units {
                give_back_all(bundle.pipelines);
            }
            give_back_all(reads.pipelines);
            return;
        };

        for bundle in units {
            spawn(self.clone().write(self.primary().clone(), bundle));
        }

        if !reads.pipelines.is_empty() {
            self.start_reads(reads, passed.read_mode);
        }
    }
}
