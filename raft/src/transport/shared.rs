//! The state that all connections of a node share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::directory::Directory;
use super::handler::RequestHandler;
use super::handshake::Refusal;
use super::peer::Peer;
use super::runs::Runs;
use crate::api::{Service, ServiceId};
use crate::apply_threads::ApplyThreads;
use crate::runtime::{Instant, Spawner};
use crate::signal::Signal;
use crate::stream::PeerTls;
use crate::throttle::RejectionThrottle;
use crate::types::{GroupId, MemberId};

/// Called when a peer refuses this member.
pub(crate) type OnRefused = Box<dyn Fn(MemberId, Refusal, &str) + Send + Sync>;

/// A service, and the runtime on which it answers.
pub(super) type RunningService = (Spawner, Arc<dyn Service>);

/// How members authenticate each other and encrypt their connections.
pub(crate) struct Security {
    pub(crate) secret: String,
    pub(crate) filter: Option<crate::config::PeerFilter>,
    pub(crate) tls: Option<Arc<dyn PeerTls>>,
}

impl Security {
    pub(super) fn requires_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_required())
    }
}

/// The state that all connections of a node share.
pub(crate) struct Shared {
    pub(super) directory: Directory,
    pub(super) security: Security,
    pub(super) frame_limit: usize,
    /// See [`Node::limit_answers`](crate::Node::limit_answers).
    pub(super) answer_fits: OnceLock<Box<dyn Fn(usize) -> bool + Send + Sync>>,
    /// Identifies this run of the process.
    pub(super) run_id: u128,
    pub(super) runs: Arc<Runs>,
    /// The runtime on which connections run.
    pub(super) home: Spawner,
    /// While these work, that runtime answers no call itself.
    pub(super) apply_threads: Arc<ApplyThreads>,
    pub(super) groups: Mutex<BTreeMap<GroupId, Arc<dyn RequestHandler>>>,
    pub(super) services: Mutex<BTreeMap<ServiceId, RunningService>>,
    /// All members, and other peers that are connected or held.
    pub(super) peers: Mutex<BTreeMap<MemberId, Arc<Peer>>>,
    /// How many holders each peer has, whether or not the directory knows it. Locked before `peers`.
    pub(super) holders: Mutex<BTreeMap<MemberId, usize>>,
    /// The name of the last connection that was accepted from each peer.
    pub(super) last_accepted: Mutex<BTreeMap<MemberId, u128>>,
    /// Number of connections that run.
    pub(super) running: AtomicUsize,
    /// Number of connections that have begun, including those that have ended since.
    pub(super) connections_begun: AtomicU64,
    /// Number of connections that have ended.
    pub(super) connections_ended: AtomicU64,
    /// Notified when a connection has begun.
    pub(super) connected: Signal,
    /// Notified when a peer becomes suspect, or has restarted.
    pub(super) suspicion: Signal,
    pub(super) on_refused: Mutex<Vec<OnRefused>>,
    pub(super) rejections: Mutex<RejectionThrottle>,
    pub(super) stopped: AtomicBool,
    pub(super) stop: Notify,
}

impl Shared {
    pub(super) fn new(directory: Directory, runs: Arc<Runs>, security: Security, frame_limit: usize) -> Self {
        Self {
            directory,
            security,
            frame_limit,
            answer_fits: OnceLock::new(),
            run_id: runs.own_id(),
            runs,
            home: Spawner::current(),
            apply_threads: Arc::default(),
            groups: Mutex::default(),
            services: Mutex::default(),
            peers: Mutex::default(),
            holders: Mutex::default(),
            last_accepted: Mutex::default(),
            running: AtomicUsize::new(0),
            connections_begun: AtomicU64::new(0),
            connections_ended: AtomicU64::new(0),
            connected: Signal::default(),
            suspicion: Signal::default(),
            on_refused: Mutex::default(),
            rejections: Mutex::default(),
            stopped: AtomicBool::new(false),
            stop: Notify::new(),
        }
    }

    /// Records that a peer seems to be gone, until it sends something.
    pub(super) fn suspect(&self, peer: &Peer) {
        if !peer.is_suspected() {
            *peer.suspected_at.lock() = Some(Instant::now());
            self.suspicion.notify();
            peer.changed.notify_waiters();
        }
    }

    /// Reports that a peer refuses this member.
    pub(super) fn refused(&self, by: MemberId, refusal: Refusal, reason: &str) {
        if refusal == Refusal::WentBack {
            let runs = self.runs.clone();
            self.home.spawn(async move { runs.note_own_return().await });
        }
        for hook in self.on_refused.lock().iter() {
            hook(by, refusal, reason);
        }
    }

    /// Logs that a connection was rejected. A rejected peer tries again twice a second, so this logs rarely.
    pub(super) fn log_rejection(&self, address: SocketAddr, why: &str) {
        if self.rejections.lock().is_due(&address.ip().to_string(), why) {
            tracing::warn!(%address, reason = why, "a connection to the peer port was refused");
        } else {
            tracing::debug!(%address, reason = why, "a connection to the peer port was refused again");
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(SeqCst)
    }

    /// Returns the name of the last connection that this process accepted from a peer; 0 if there was none.
    pub(super) fn last_accepted(&self, id: MemberId) -> u128 {
        self.last_accepted.lock().get(&id).copied().unwrap_or(0)
    }

    pub(super) fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.peers.lock().get(&id).cloned()
    }

    pub(super) fn round_trip(&self, id: MemberId) -> Duration {
        self.peer(id).map(|peer| peer.round_trip()).unwrap_or_default()
    }

    /// Applies the directory to the peers: closes the connections of removed members, and drops unused
    /// peers.
    pub(super) fn settle(&self) {
        let others = self.directory.other_ids();
        let holders = self.holders.lock();
        self.peers.lock().retain(|id, peer| {
            let held = holders.contains_key(id);
            let wanted = held || others.contains(id);
            peer.want(wanted);
            let Some(connection) = peer.connection() else {
                if !wanted {
                    peer.stop();
                }
                return wanted;
            };
            match self.directory.judge_member(*id, connection.remote.incarnation) {
                Ok(()) => true,
                // Consensus still needs it.
                Err(_) if held => true,
                Err((refusal, reason)) => {
                    peer.say_goodbye(refusal, &reason);
                    if !wanted {
                        peer.stop();
                    }
                    wanted
                }
            }
        });
    }

    pub(super) fn handler(&self, group: GroupId) -> Option<Arc<dyn RequestHandler>> {
        self.groups.lock().get(&group).cloned()
    }

    /// Finds a service. Earlier builds name no group in a call and know only one, so their calls go to the first group
    /// that offers the service.
    pub(super) fn service(&self, id: ServiceId) -> Option<RunningService> {
        let services = self.services.lock();
        let last = ServiceId { group: if id.group == 0 { GroupId::MAX } else { id.group }, ..id };
        services.range(id..=last).next().map(|(_, service)| service.clone())
    }
}
