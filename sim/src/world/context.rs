//! The part of a run that its machines see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use quorate_keyspace::View;
use quorate_keyspace::sites::Sites;

use crate::invariants::sites::Shards;
use crate::invariants::{
    election_safety, known_members, log_matching, membership, memory, queues, right_copy, search, sites, state_machine,
    witness_log,
};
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
    pub copies: Mutex<right_copy::Copies>,
    pub last_entries: Mutex<witness_log::LastEntries>,
    pub memory: Mutex<memory::Memory>,
    pub queues: Mutex<queues::Log>,
    /// All sites of a run share it.
    pub sites: Arc<Mutex<sites::History>>,
    /// They share this one too.
    pub search: Arc<Mutex<search::History>>,
}

/// State shared by all machines of a run. It refers to none of them.
pub struct Context {
    pub plan: Plan,
    pub trace: Trace,
    pub oracles: Oracles,
    pub seen: Mutex<Coverage>,
    /// Machines have the numbers from 1 to this count.
    pub(super) machine_count: AtomicUsize,
    /// In a run with sites: the state of each shard after the last entry that any member has applied.
    pub(super) latest: Mutex<BTreeMap<String, View>>,
    healed: AtomicBool,
    operator: NodeHandle,
}

impl Context {
    /// `first` is the context of the first site, if this is that of another one.
    pub fn new(plan: Plan, first: Option<&Self>) -> Self {
        let trace = first.map_or_else(Trace::begin, |first| first.trace.of_site(plan.site));
        trace.record(Lane::Run, Kind::Note, format!("{plan:?}"));
        let sites = first.map(|first| first.oracles.sites.clone()).unwrap_or_default();
        let search = match first {
            Some(first) => first.oracles.search.clone(),
            None if plan.has_sites => Arc::new(Mutex::new(search::History::of_sites())),
            None => Arc::default(),
        };
        let oracles = Oracles { sites, search, ..Oracles::default() };
        let ip = [10, plan.site as u8, 3, 1];
        oracles.tenant.members.lock().may_return = true;
        Self {
            plan,
            trace,
            oracles,
            seen: Mutex::default(),
            machine_count: AtomicUsize::new(0),
            latest: Mutex::default(),
            healed: AtomicBool::new(false),
            operator: Handle::current().create_node().name("operator").ip(ip.into()).build(),
        }
    }

    /// Records a fault that concerns more than one machine.
    pub fn record_fault(&self, text: impl Into<String>) {
        let site = if self.plan.site > 0 { format!("site {}: ", self.plan.site) } else { String::new() };
        let text: String = text.into();
        self.trace.record(Lane::Run, Kind::Fault, format!("{site}{text}"));
    }

    /// The latest state of the primary shard in a run with sites.
    pub fn latest(&self) -> Option<View> {
        self.latest.lock().values().find(|view| view.layout().is_home).cloned()
    }

    /// The latest states of all shards in a run with sites.
    pub fn shards(&self) -> Shards {
        Shards(self.latest.lock().values().cloned().collect())
    }

    /// The cluster's id, while it is a site.
    pub fn site_id(&self) -> Option<u16> {
        self.latest()?.sites().map(Sites::own)
    }

    /// Whether the cluster is a site that accepts writes.
    pub fn is_active_site(&self) -> bool {
        self.latest().is_some_and(|view| view.sites().is_some() && view.read_only().is_none())
    }

    /// The ids and names of the site's peers.
    pub fn peers(&self) -> Vec<(u16, String)> {
        let view = self.latest();
        let sites = view.as_ref().and_then(View::sites);
        sites.into_iter().flat_map(Sites::peers).map(|peer| (peer.id, peer.name.clone())).collect()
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
