//! What the groups of a node share: which members are alive, and which groups each of them leads.
//!
//! One exchange between each pair of members stands for the heartbeats of all dependent groups. So their number causes
//! no traffic, and a busy member loses no leadership because a heartbeat is late. Only availability depends on this,
//! never safety: leases still need the heartbeats of their own group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::api::{BoxFuture, Pieces, Service};
use crate::cpu_shortage::CpuShortage;
use crate::signal::Signal;
use crate::types::{GroupId, MemberId};

/// Maximum number of dependent groups that write a checkpoint at the same time. Each open store takes tens of
/// megabytes.
const CHECKPOINTS: usize = 2;
/// How long a request waits for a change of the groups that its receiver leads.
pub(super) const LONGEST_POLL: Duration = Duration::from_secs(10);

/// Groups, with the terms in which a member leads them.
#[derive(Clone, Default)]
pub(super) struct Leads {
    pub(super) version: u64,
    pub(super) terms: BTreeMap<GroupId, u64>,
}

/// The groups that this member leads.
#[derive(Default)]
struct Own {
    leads: Mutex<Leads>,
    changed: Signal,
}

/// Another member.
#[derive(Default)]
pub(super) struct Peer {
    /// Rounds in a row in which nothing has arrived. Counting them instead of time excuses a pause of this process.
    pub(super) silent_rounds: u32,
    pub(super) is_dead: bool,
    /// The run of its process, to which `leads` belongs.
    pub(super) run: Option<u128>,
    pub(super) leads: Leads,
    pub(super) is_asked: bool,
}

/// See the module's documentation. `G` is this member's part of a group.
pub(crate) struct Siblings<G> {
    /// The groups that rely on the exchanges.
    pub(super) groups: Mutex<BTreeMap<GroupId, Weak<G>>>,
    own: Arc<Own>,
    pub(super) peers: Mutex<BTreeMap<MemberId, Peer>>,
    pub(super) is_running: AtomicBool,
    pub(crate) cpu_shortage: Arc<CpuShortage>,
    pub(crate) checkpoint_turns: Arc<Semaphore>,
    /// Held while a dependent group writes a snapshot that it has received.
    pub(crate) install_turn: Arc<Semaphore>,
    /// Held while a group is compared for the sake of a new copy.
    pub(super) comparison_turn: tokio::sync::Mutex<()>,
    /// How much more log than `checkpoint_log_bytes` the groups with a paged state write between checkpoints, together.
    pub(super) extra_log_bytes: AtomicU64,
    /// See [`Node::cap_kept_logs`](crate::Node::cap_kept_logs).
    pub(crate) kept_log_cap: AtomicU64,
}

impl<G> Default for Siblings<G> {
    fn default() -> Self {
        Self {
            groups: Mutex::default(),
            own: Arc::default(),
            peers: Mutex::default(),
            is_running: AtomicBool::new(false),
            cpu_shortage: Arc::default(),
            checkpoint_turns: Arc::new(Semaphore::new(CHECKPOINTS)),
            install_turn: Arc::new(Semaphore::new(1)),
            comparison_turn: tokio::sync::Mutex::default(),
            extra_log_bytes: AtomicU64::new(0),
            kept_log_cap: AtomicU64::new(u64::MAX),
        }
    }
}

impl<G> Siblings<G> {
    pub(crate) fn remove(&self, id: GroupId) {
        self.groups.lock().remove(&id);
    }

    pub(crate) fn clear(&self) {
        self.groups.lock().clear();
    }

    pub(crate) fn get(&self, id: GroupId) -> Option<Arc<G>> {
        self.groups.lock().get(&id)?.upgrade()
    }

    /// Records the term in which this member leads a group.
    pub(crate) fn set_leading(&self, id: GroupId, term: Option<u64>) {
        let mut own = self.own.leads.lock();
        let before = match term {
            Some(term) => own.terms.insert(id, term),
            None => own.terms.remove(&id),
        };
        if before != term {
            own.version += 1;
            self.own.changed.notify();
        }
    }

    /// Whether the process of another member responds.
    pub(crate) fn is_alive(&self, id: MemberId) -> bool {
        self.peers.lock().get(&id).is_some_and(|peer| peer.run.is_some() && !peer.is_dead)
    }

    /// Whether another member has been silent for too long. Before its first answer, it is neither this nor alive.
    pub(crate) fn is_dead(&self, id: MemberId) -> bool {
        self.peers.lock().get(&id).is_some_and(|peer| peer.is_dead)
    }

    /// The highest term in which another member says that it leads a group, and that member.
    pub(crate) fn latest_claim(&self, group: GroupId) -> Option<(u64, MemberId)> {
        self.peers.lock().iter().filter_map(|(id, peer)| Some((*peer.leads.terms.get(&group)?, *id))).max()
    }

    /// Whether a member is alive, and says that it leads a group in this term.
    pub(crate) fn confirms(&self, id: MemberId, group: GroupId, term: u64) -> bool {
        self.peers.lock().get(&id).is_some_and(|peer| !peer.is_dead && peer.leads.terms.get(&group) == Some(&term))
    }
}

/// A request has the version of the list that its sender knows. The answer has the current version and, if that is
/// another one, the id and the term of each group that this member leads. With a further byte, the request waits for
/// another version.
impl<G: Send + Sync + 'static> Service for Siblings<G> {
    fn call(&self, _from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let own = self.own.clone();
        Box::pin(async move {
            let is_new = |leads: &Leads| !body.starts_with(&leads.version.to_be_bytes());
            if body.len() > size_of::<u64>() {
                let _ = tokio::time::timeout(LONGEST_POLL, own.changed.until(|| is_new(&own.leads.lock()))).await;
            }

            let leads = own.leads.lock();
            let mut out = BytesMut::new();
            out.put_u64(leads.version);
            if is_new(&leads) {
                leads.terms.iter().flat_map(|(group, term)| [*group, *term]).for_each(|number| out.put_u64(number));
            }
            vec![out.freeze()]
        })
    }
}
