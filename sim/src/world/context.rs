//! The part of a run that its machines see.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;

use crate::invariants::{election_safety, known_members, log_matching, membership, memory, queues, state_machine};
use crate::plan::Plan;
use crate::record::coverage::Coverage;
use crate::record::trace::{Kind, Lane, Trace};

/// The oracles of one Raft group.
#[derive(Default)]
pub struct GroupOracles {
    pub elections: election_safety::Elections,
    pub logs: Mutex<log_matching::Logs>,
    pub members: Mutex<membership::Members>,
}

/// The oracles that observe the run while it is in progress.
#[derive(Default)]
pub struct Oracles {
    pub main: GroupOracles,
    /// For the tenant of the plan.
    pub tenant: GroupOracles,
    /// By the name of the shard.
    pub states: Mutex<BTreeMap<String, state_machine::CanonicalHistory>>,
    pub known_members: known_members::CommittedMembers,
    pub memory: Mutex<memory::Memory>,
    pub queues: Mutex<queues::Log>,
}

/// State shared by all machines of a run. It refers to none of them.
pub struct Context {
    pub plan: Plan,
    pub trace: Trace,
    pub oracles: Oracles,
    pub seen: Mutex<Coverage>,
    /// Machines have the numbers from 1 to this count.
    pub(super) machine_count: AtomicUsize,
    healed: AtomicBool,
    operator: NodeHandle,
}

impl Context {
    pub fn new(plan: Plan) -> Self {
        let trace = Trace::begin();
        trace.record(Lane::Run, Kind::Note, format!("{plan:?}"));
        let oracles = Oracles::default();
        oracles.tenant.members.lock().may_return = true;
        Self {
            plan,
            trace,
            oracles,
            seen: Mutex::default(),
            machine_count: AtomicUsize::new(0),
            healed: AtomicBool::new(false),
            operator: Handle::current().create_node().name("operator").ip([10, 0, 3, 1].into()).build(),
        }
    }

    /// Records a fault that concerns more than one machine.
    pub fn record_fault(&self, text: impl Into<String>) {
        self.trace.record(Lane::Run, Kind::Fault, text);
    }

    /// Counts an event that the swarm is meant to cause.
    pub fn cover(&self, what: &str) {
        self.seen.lock().note(what);
    }

    /// The operator's network node.
    pub fn operator(&self) -> &NodeHandle {
        &self.operator
    }

    /// Marks the end of all faults.
    pub fn set_healed(&self) {
        self.healed.store(true, Relaxed);
    }

    pub fn is_healed(&self) -> bool {
        self.healed.load(Relaxed)
    }
}
