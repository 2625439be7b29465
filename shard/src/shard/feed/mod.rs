//! Where this member's clients get the effects of entries: from its replica, or from the *feed* of another member's
//! replica.
//!
//! A member is *fed* while it has no replica, or one that loads, is damaged, makes room for a snapshot, or is about to
//! go. It then keeps an outline of the state, and its replica reports nothing. Invariant: listeners get each entry's
//! effects once and in order, unless a restart announces a gap. So the source changes only at a position that both
//! sources have, and only under the lock that each report holds.
//!
//! Every replica keeps the effects of its latest entries (`history.rs`). A fed member polls the leader for them
//! (`follower.rs`, `leader.rs`), and its engine passes them on as if it had applied the entries (`source.rs`). So
//! epochs, blocking commands and tracking have no second implementation.

mod follower;
mod history;
mod leader;
mod source;
mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

use parking_lot::{Mutex, RwLock};
use quorate_common::memory::{DataLimit, Room};
use quorate_common::metrics::Metrics;
use quorate_keyspace::snapshot::CallReport;
use quorate_keyspace::{CallOwner, Effect, Interests, View};
use quorate_raft::{MemberId, Signal};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::history::History;
pub(crate) use self::history::Position;

/// What a feed says about the state, besides the effects.
#[derive(Clone)]
pub(crate) struct Summary {
    pub(crate) outline: View,
    /// This member's epoch.
    pub(crate) owner: Option<CallOwner>,
    /// The id of this member's last report of its subscribers.
    pub(crate) subscriber_report: u64,
    pub(crate) room: Room,
    /// The limit that has used up the room. Only the text of errors depends on it.
    pub(crate) limit: DataLimit,
}

impl Summary {
    /// The summary of a replica whose memory these metrics count.
    fn new(outline: View, owner: Option<CallOwner>, subscriber_report: u64, memory: &Metrics) -> Self {
        let room = memory.room();
        let limit = if room == Room::UsedUp { memory.exceeded_limit() } else { None };
        Self { outline, owner, subscriber_report, room, limit: limit.unwrap_or_default() }
    }
}

/// What has happened after a position.
pub(crate) struct Update {
    pub(crate) to: Position,
    pub(crate) summary: Summary,
    /// The effects for this member, each with the revision after their entry.
    pub(crate) entries: Vec<(u64, Vec<Effect>)>,
    /// The effects lack changed keys that this member has asked for.
    pub(crate) lacks_changes: bool,
    /// After a gap: this member's calls.
    pub(crate) restart: Option<CallReport>,
}

/// All state of a shard's feeds, in both directions.
#[derive(Default)]
pub(crate) struct Feed {
    /// While this member is fed: how far its listeners have got. `None` before the first update.
    position: Mutex<Option<Position>>,
    is_fed: AtomicBool,
    /// The member has returned to its replica, which has announced no entry since.
    has_returned: AtomicBool,
    /// The replica has freed its state for a snapshot. Changes only under the lock of the position.
    is_vacant: AtomicBool,
    /// The id of this member.
    me: AtomicU64,
    /// The leader at the time of the last update.
    leader: AtomicU64,
    summary: RwLock<Option<Summary>>,
    /// Lock it after the position.
    history: Mutex<History>,
    /// The effects that the replica collects for its history.
    collected: AtomicU32,
    /// Signals a record that a fed member may want at once.
    urgent: Signal,
    /// The highest revision that a client has waited for.
    demanded: AtomicU64,
    demand: Signal,
    follower: Follower,
    /// The members for which this one collects effects. Each may have said so with a poll, and without.
    listeners: Mutex<Listeners>,
}

/// The state of the task that follows the feed.
#[derive(Default)]
struct Follower {
    /// The interests for which the leader has collected all effects after the feed's position.
    confirmed: AtomicU32,
    /// Signals that they have changed.
    polled: Signal,
    /// Signals that this member's listeners may have new interests.
    interested: Signal,
    /// The leader has answered a local read, and this member's replica may not be as far yet.
    has_read_ahead: AtomicBool,
    /// Signals that this has changed.
    reads_changed: Signal,
}

impl Feed {
    /// Call this before the leader answers a local read. Drop its answer if this member is no longer fed by then.
    pub(super) fn read_ahead(&self) {
        if !self.follower.has_read_ahead.swap(true, SeqCst) {
            self.follower.reads_changed.notify();
        }
    }

    /// Whether a local read on the replica could go back in time.
    #[inline]
    pub(super) fn has_read_ahead(&self) -> bool {
        self.follower.has_read_ahead.load(SeqCst)
    }
}

type Listeners = BTreeMap<(MemberId, bool), Listener>;

struct Listener {
    /// The run of its process.
    run: Option<u128>,
    /// Since when it has neither polled nor been connected.
    gone_since: Option<Instant>,
    interests: Interests,
    /// Dropping this ends its poll.
    poll: oneshot::Sender<()>,
}

/// Whether a client may wait for an effect. It gets the reply to a write from the leader.
pub(crate) fn is_urgent(effect: &Effect) -> bool {
    match effect {
        Effect::Owner(_) | Effect::Reply { .. } => false,
        Effect::Script(calls) => !calls.shown.is_empty(),
        _ => true,
    }
}

/// The effects that a member would have collected for itself.
pub(crate) fn share_of(effects: &[Effect], member: u128, wanted: Interests) -> Vec<Effect> {
    let mut is_own = false;
    let share = |effect: &Effect| match effect {
        Effect::Owner(owner) => {
            is_own = *owner == member;
            None
        }
        Effect::Changed { db, key, by } => wanted.meets(Interests::CHANGES).then(|| Effect::Changed {
            db: *db,
            key: key.clone(),
            by: by.filter(|_| is_own),
        }),
        Effect::Script(calls) if !is_own => (wanted.meets(Interests::SCRIPT_CALLS) && !calls.shown.is_empty())
            .then(|| Effect::Script(Box::new(calls.only_shown()))),
        Effect::Read { .. } => (is_own && wanted.meets(Interests::CHANGES)).then(|| effect.clone()),
        Effect::DatabaseChanged { .. } => wanted.meets(Interests::CHANGES).then(|| effect.clone()),
        Effect::Event { event, .. } => wanted.meets(Interests::events(event.class)).then(|| effect.clone()),
        Effect::Message { .. } => wanted.meets(Interests::MESSAGES).then(|| effect.clone()),
        Effect::Call { .. } | Effect::Reply { .. } | Effect::Epoch(_) | Effect::Script(_) => {
            is_own.then(|| effect.clone())
        }
    };
    effects.iter().filter_map(share).collect()
}
