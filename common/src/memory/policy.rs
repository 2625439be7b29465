//! Decides whether work may allocate. [`decide`] is a pure function, and [`Need::rule`] is its table.
//! `docs/internals/memory.md` explains that table.
//!
//! Work is admitted while the memory in use, all that is reserved but not allocated, and its own bytes stay below the
//! mark of its rule (`marks.rs`). *Gaps* are free space between keys in pages that stay resident, and they can keep a
//! member above that mark for long. So clients' work may also *borrow* a little of the reserve, the memory above the
//! critical mark. Each need and [`Class`] borrows separately, so that many requests of one kind cannot starve another.

use quorate_keyspace::CmdError;

use super::marks::Marks;
use super::sample::Sample;

/// Work of at most this size is [small](Class::Small). That is enough for a request with 16 KB of arguments.
const SMALL_BYTES: u64 = 72 << 10;
/// The clients in the queue are a crowd if there is one for each this many bytes of a share. Each keeps what it has
/// read ahead, so a larger crowd would fill the memory for which it waits.
const CROWD_BYTES: u64 = 128 << 10;
/// An answer of at most this size has the replies to quick reads. Its session drops it at once if it has to wait.
#[doc(hidden)]
pub const QUICK_ANSWER_BYTES: usize = 256 << 10;
/// The beginning of all errors about the memory of a long reply.
const NO_ROOM_FOR_REPLY: &str = "OOM the reply exceeds the available memory";

/// The kind of work that takes a reservation. It selects a row of the policy's table. The account that reports the
/// memory is a separate choice: see [`Purpose`](super::local::Purpose).
///
/// Add a new variant before `Store`. The arrays that a need indexes take their length from that variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Need {
    /// The buffers that make a connection faster: for reading ahead, and those that it keeps between its requests.
    SpareBuffer,
    /// The kernel's receive buffer of a client's socket.
    Socket,
    /// The buffer of a request, and its copies in the log and in the data.
    Request,
    /// The copies of a unit on the leader, which may have come from another member.
    Proposal,
    /// Replies to reads, until the socket has taken them. Such reads are quick, so they can run again after a wait.
    Reply,
    /// A reply that is built piece by piece.
    LongReply,
    /// The leader's answer to a read, while its parts arrive. Hundreds can do so at once, and each reserves only when
    /// it is complete.
    Answer,
    /// The replies to the writes of one tenant, until its clients have read them. They exist already, and cannot be
    /// dropped. So it is the tenant's further writes with long replies that wait while these are not admitted.
    WriteReplies,
    /// The interpreter of a script that only reads.
    Script,
    /// A step of an indexer.
    Indexing,
    /// The buffers of an export, a full sync or the migration of a large key.
    Export,
    /// Records of the change log, for a reader. `LocalAccount::reserve` uses this need for every purpose.
    Records,
    /// The buffers of a backup that a client downloads.
    Backup,
    /// An open checkpoint store. This variant must stay the last, for `Need::COUNT`.
    Store,
}

impl Need {
    pub(super) const COUNT: usize = Self::Store as usize + 1;

    /// The table of the policy.
    #[inline]
    pub(super) const fn rule(self) -> Rule {
        use Shortage::{Fails, Waits, WaitsForever};

        match self {
            Self::SpareBuffer => Rule::new(Allowance::Plenty, Fails),
            Self::Socket => Rule::new(Allowance::Any, Fails),
            Self::Request => Rule::new(Allowance::Paced, Waits),
            Self::Proposal => Rule::new(Allowance::Borrowing, Waits),
            Self::Reply => Rule::new(Allowance::Borrowing, Waits),
            Self::LongReply => Rule::new(Allowance::Borrowing, Fails),
            Self::Answer => Rule::new(Allowance::BySize, Fails),
            Self::WriteReplies => Rule::new(Allowance::HalfOfRest, Fails),
            Self::Script => Rule::new(Allowance::Borrowing, Fails),
            Self::Indexing => Rule::new(Allowance::UntilExhausted, Fails),
            Self::Export => Rule::new(Allowance::Shares(4), WaitsForever),
            Self::Records => Rule::new(Allowance::Any, WaitsForever),
            Self::Backup => Rule::new(Allowance::Shares(2), Fails),
            Self::Store => Rule::new(Allowance::HalfOfFree, WaitsForever),
        }
    }
}

/// A row of the table.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    allowance: Allowance,
    pub(super) shortage: Shortage,
}

impl Rule {
    const fn new(allowance: Allowance, shortage: Shortage) -> Self {
        Self { allowance, shortage }
    }
}

/// How much of the member's memory the work of one need may take.
#[derive(Clone, Copy)]
enum Allowance {
    /// Only a limit of its own bounds it.
    Any,
    /// All that is free below the high mark, unless a crowd of clients waits.
    Plenty,
    /// All that is free up to half a share below the exhausted mark. Quick answers always fit.
    BySize,
    /// All that is free below the exhausted mark.
    UntilExhausted,
    /// All that is free below the critical mark, or else a part of the reserve.
    Borrowing,
    /// Like [`Allowance::Borrowing`], but no faster than the log and the checkpoints can follow. See [`is_paced`].
    Paced,
    /// This many shares together. One piece of work is always admitted.
    Shares(u64),
    /// Half of the free memory together. One piece of work is always admitted.
    HalfOfFree,
    /// For allocated memory: half as much as is still free, or half a share.
    HalfOfRest,
}

/// What happens to work that is not admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortage {
    /// It is refused at once.
    Fails,
    /// It waits while the work before it makes progress, and is refused otherwise.
    Waits,
    /// It waits for other work of its kind, which ends by itself.
    WaitsForever,
}

/// The size class of a demand. Work waits only behind work of the same need and class. So a small request never waits
/// behind large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Small,
    /// At most a share.
    Medium,
    Large,
}

impl Class {
    pub(super) const COUNT: usize = Self::Large as usize + 1;

    #[inline]
    pub(super) fn of(bytes: u64, marks: Option<Marks>) -> Self {
        if bytes <= SMALL_BYTES {
            Self::Small
        } else if marks.is_none_or(|marks| bytes <= marks.share()) {
            Self::Medium
        } else {
            Self::Large
        }
    }
}

/// A limit that can refuse work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// The member's `memory-limit`.
    Member,
    /// The member's `reply-memory-limit`.
    Replies,
    /// The tenant's `local-memory`, or the part of it that is for one kind of work.
    Tenant,
}

impl Limit {
    /// The name of the setting.
    pub fn name(self) -> &'static str {
        match self {
            Self::Member => "memory-limit",
            Self::Replies => "reply-memory-limit",
            Self::Tenant => "local-memory",
        }
    }
}

/// A limit that applies to some work beside that of the member.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct OwnLimit {
    limit: Limit,
    room: u64,
}

impl OwnLimit {
    /// `room` is the number of bytes that the limit still allows.
    pub fn new(limit: Limit, room: u64) -> Self {
        Self { limit, room }
    }
}

/// What work asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub(super) need: Need,
    /// All memory of the work, and the part that it has yet to allocate.
    pub(super) bytes: u64,
    pub(super) unallocated: u64,
    pub(super) own_limit: Option<OwnLimit>,
}

impl Demand {
    /// The demand of work that has allocated nothing yet.
    #[inline]
    pub(super) fn new(need: Need, bytes: u64) -> Self {
        Self { need, bytes, unallocated: bytes, own_limit: None }
    }

    /// The demand of work whose memory is in the sample already.
    #[inline]
    pub(super) fn allocated(need: Need, bytes: u64) -> Self {
        Self { unallocated: 0, ..Self::new(need, bytes) }
    }
}

/// What other work has reserved.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reserved {
    /// The bytes that no sample shows yet, of all work.
    pub(super) unallocated: u64,
    /// The bytes that the sample shows, and that are freed when the work ends.
    pub(super) allocated: u64,
    /// All bytes of the work with the same need, and of the part of it that also has the same class.
    pub(super) of_need: u64,
    pub(super) of_class: u64,
    /// The number of clients in the queue.
    pub(super) waiting_clients: u64,
}

/// The result of [`decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Admit,
    /// The work will fit once other work has ended.
    Wait(Limit),
    Refuse(Limit),
}

/// Decides about a demand. `marks` is `None` if the member has no limit.
#[inline]
pub(super) fn decide(marks: Option<Marks>, sample: Sample, reserved: Reserved, demand: Demand) -> Decision {
    let rule = demand.need.rule();

    if let Some(own) = demand.own_limit
        && demand.unallocated > own.room
    {
        return if rule.shortage == Shortage::Fails { Decision::Refuse(own.limit) } else { Decision::Wait(own.limit) };
    }

    let Some(marks) = marks else { return Decision::Admit };
    if is_allowed(rule.allowance, marks, sample, reserved, demand) {
        return Decision::Admit;
    }

    match rule.shortage {
        Shortage::WaitsForever => Decision::Wait(Limit::Member),
        Shortage::Waits if may_fit_later(marks, sample, reserved, demand) => Decision::Wait(Limit::Member),
        Shortage::Waits | Shortage::Fails => Decision::Refuse(Limit::Member),
    }
}

#[inline]
fn is_allowed(allowance: Allowance, marks: Marks, sample: Sample, reserved: Reserved, demand: Demand) -> bool {
    let used_afterwards = (sample.used() + reserved.unallocated).saturating_add(demand.unallocated);
    let of_need = reserved.of_need.saturating_add(demand.bytes);
    let is_first = reserved.of_need == 0;
    let fits_or_borrows =
        || used_afterwards <= marks.critical() || may_borrow(marks, used_afterwards, reserved, demand);

    match allowance {
        Allowance::Any => true,
        Allowance::Plenty => used_afterwards < marks.high() && reserved.waiting_clients <= marks.share() / CROWD_BYTES,
        Allowance::BySize if demand.bytes <= QUICK_ANSWER_BYTES as u64 => true,
        Allowance::BySize => used_afterwards + marks.share() / 2 < marks.exhausted(),
        Allowance::UntilExhausted => used_afterwards < marks.exhausted(),
        Allowance::Borrowing => fits_or_borrows(),
        Allowance::Paced => fits_or_borrows() && is_paced(marks, sample, used_afterwards, reserved, demand),
        Allowance::Shares(shares) => is_first || of_need <= shares * marks.share(),
        Allowance::HalfOfFree => is_first || of_need <= marks.free(sample.used() + reserved.unallocated) / 2,
        Allowance::HalfOfRest => demand.bytes <= marks.free(used_afterwards).max(marks.share()) / 2,
    }
}

/// Whether work may take a part of the reserve.
fn may_borrow(marks: Marks, used_afterwards: u64, reserved: Reserved, demand: Demand) -> bool {
    let of_class = reserved.of_class.saturating_add(demand.bytes);

    match Class::of(demand.bytes, Some(marks)) {
        // A small request may be the one that frees memory. So it gets further than others, and one always runs.
        Class::Small => reserved.of_class == 0 || of_class <= marks.share() / 2 && used_afterwards <= marks.last(),
        // An exhausted member would close the connection.
        Class::Medium => of_class <= marks.share() && used_afterwards <= marks.exhausted(),
        Class::Large => false,
    }
}

/// Whether a request leaves the log free for small writes, which cannot overtake an entry.
fn is_paced(marks: Marks, sample: Sample, used_afterwards: u64, reserved: Reserved, demand: Demand) -> bool {
    // From the high mark on, entries are delayed during a relief (`shard/src/shard/engine/memory_limit.rs`). Each write
    // adds to the old data that the relief's view keeps.
    let would_stop_entries = sample.releasing > marks.share() / 2 && used_afterwards >= marks.high();

    // Entries may be slowed during any relief. The cap also bounds what each follower sends to the leader at once.
    let cap = if sample.releasing > 0 { marks.share() / 4 } else { marks.share() };
    let is_below_cap = reserved.of_class == 0 || reserved.of_class + demand.bytes <= cap;

    match Class::of(demand.bytes, Some(marks)) {
        Class::Small => true,
        Class::Medium => !would_stop_entries && is_below_cap,
        Class::Large => !would_stop_entries,
    }
}

/// Whether work can expect to be admitted once the other reservations and the reliefs have ended.
fn may_fit_later(marks: Marks, sample: Sample, reserved: Reserved, demand: Demand) -> bool {
    let used_alone =
        sample.used().saturating_sub(reserved.allocated + sample.releasing).saturating_add(demand.unallocated);
    demand.bytes <= marks.share() || used_alone <= marks.critical()
}

/// How near a member is to its limit. `marks.rs` has the boundaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Nothing has to change.
    Low,
    /// Work that gives memory back begins, and runs without pauses.
    High,
    /// Work that needs memory waits or fails.
    Critical,
}

impl Pressure {
    pub(super) fn of(bytes: u64, high: u64, critical: u64) -> Self {
        match bytes {
            _ if bytes < high => Self::Low,
            _ if bytes < critical => Self::High,
            _ => Self::Critical,
        }
    }
}

/// The reply to a read whose own reply this limit has refused.
pub fn no_room_for_reply(limit: Limit) -> CmdError {
    CmdError::new(format!("{NO_ROOM_FOR_REPLY} ({}): try again later, or read less data", limit.name()))
}

/// Whether a reply is the error of [`no_room_for_reply`], or the one that names no single limit.
pub fn is_no_room_for_reply(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|text| text.starts_with(NO_ROOM_FOR_REPLY.as_bytes()))
}

/// The reply to a request for which these bytes are missing.
pub fn no_room_for_request(bytes: u64) -> CmdError {
    CmdError::new(format!(
        "OOM the request needs {} MB of memory, which memory-limit does not leave; nothing was done. Send smaller requests, \
         or add memory",
        bytes.div_ceil(1 << 20)
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MB: u64 = 1 << 20;
    /// Its marks are at 340, 360, 380 and 390 MB, and its share is 16.7 MB.
    const MARKS: Marks = Marks { limit: 400 * MB, maxmemory: 200 * MB };
    const WAIT: Decision = Decision::Wait(Limit::Member);
    const REFUSE: Decision = Decision::Refuse(Limit::Member);

    fn decision(used_mb: u64, reserved: Reserved, need: Need, bytes: u64) -> Decision {
        let sample = Sample { allocated: used_mb * MB, ..Sample::default() };
        decide(Some(MARKS), sample, reserved, Demand::new(need, bytes))
    }

    fn alone(used_mb: u64, need: Need, bytes: u64) -> Decision {
        decision(used_mb, Reserved::default(), need, bytes)
    }

    /// Work of the same need and class, which has allocated nothing yet.
    fn crowd(megabytes: u64) -> Reserved {
        let bytes = megabytes * MB;
        Reserved { unallocated: bytes, of_need: bytes, of_class: bytes, ..Reserved::default() }
    }

    #[test]
    fn a_request_waits_for_others_and_is_refused_if_it_cannot_fit_alone() {
        assert_eq!(alone(250, Need::Request, 100 * MB), Decision::Admit);
        assert_eq!(decision(250, crowd(20), Need::Request, 100 * MB), WAIT);
        assert_eq!(alone(250, Need::Request, 120 * MB), REFUSE);

        let arriving = Reserved { allocated: 30 * MB, ..Reserved::default() };
        assert_eq!(decision(280, arriving, Need::Request, 100 * MB), WAIT);
    }

    #[test]
    fn a_member_full_of_gaps_lends_a_share_of_its_reserve() {
        assert_eq!(alone(362, Need::Request, 16 * MB), Decision::Admit);
        assert_eq!(decision(362, crowd(10), Need::Request, 7 * MB), WAIT);
        assert_eq!(alone(375, Need::Request, 6 * MB), WAIT);
        assert_eq!(alone(375, Need::LongReply, 6 * MB), REFUSE);
    }

    #[test]
    fn a_small_request_is_admitted_whatever_large_ones_have_reserved() {
        let of_large = Reserved { of_class: 0, ..crowd(500) };
        assert_eq!(decision(399, of_large, Need::Request, 20 << 10), Decision::Admit);
        assert_eq!(decision(380, crowd(1), Need::Request, 20 << 10), Decision::Admit);
        assert_eq!(decision(390, crowd(1), Need::Request, 20 << 10), WAIT);
    }

    #[test]
    fn larger_requests_leave_the_log_free_for_small_ones() {
        assert_eq!(decision(250, crowd(15), Need::Request, MB), Decision::Admit);
        assert_eq!(decision(250, crowd(16), Need::Request, MB), WAIT);

        let during_checkpoint = |bytes| {
            let sample = Sample { allocated: 339 * MB, releasing: 30 * MB, ..Sample::default() };
            decide(Some(MARKS), sample, Reserved::default(), Demand::new(Need::Request, bytes))
        };
        assert_eq!([20 << 10, MB, 40 * MB].map(during_checkpoint), [Decision::Admit, WAIT, WAIT]);
    }

    #[test]
    fn connections_stop_reading_ahead_at_the_high_mark_or_behind_a_crowd() {
        let waiting = |waiting_clients| Reserved { waiting_clients, ..Reserved::default() };
        assert_eq!(decision(339, waiting(100), Need::SpareBuffer, 0), Decision::Admit);
        assert_eq!(decision(340, waiting(0), Need::SpareBuffer, 0), REFUSE);
        assert_eq!(decision(250, waiting(200), Need::SpareBuffer, 0), REFUSE);
    }

    #[test]
    fn unread_replies_to_writes_leave_twice_their_size_free() {
        let held = |used_mb, megabytes| {
            let sample = Sample { allocated: used_mb * MB, ..Sample::default() };
            decide(Some(MARKS), sample, Reserved::default(), Demand::allocated(Need::WriteReplies, megabytes * MB))
        };
        assert_eq!([held(290, 30), held(300, 40)], [Decision::Admit, REFUSE]);
        assert_eq!([held(370, 8), held(370, 9)], [Decision::Admit, REFUSE]);
    }

    #[test]
    fn each_error_about_a_long_reply_is_recognized() {
        for error in [no_room_for_reply(Limit::Tenant), CmdError::NO_MEMORY_FOR_REPLY] {
            assert!(is_no_room_for_reply(&error.to_reply()));
        }
        assert!(!is_no_room_for_reply(&no_room_for_request(1).to_reply()));
    }

    #[test]
    fn the_first_backup_or_store_is_always_admitted() {
        for need in [Need::Backup, Need::Export, Need::Store] {
            assert_eq!(alone(399, need, 500 * MB), Decision::Admit);
        }
        assert_eq!(decision(0, crowd(20), Need::Backup, 13 * MB), Decision::Admit);
        assert_eq!(decision(0, crowd(20), Need::Backup, 14 * MB), REFUSE);

        let open_store = Reserved { unallocated: 0, ..crowd(64) };
        assert_eq!(decision(100, open_store, Need::Store, 64 * MB), Decision::Admit);
        assert_eq!(decision(110, open_store, Need::Store, 64 * MB), WAIT);
    }

    #[test]
    fn a_refusal_names_the_limit_of_the_work_before_that_of_the_member() {
        let own_limit = Some(OwnLimit::new(Limit::Replies, MB));
        let demand = Demand { own_limit, ..Demand::new(Need::LongReply, 2 * MB) };
        let sample = Sample::default();
        assert_eq!(decide(None, sample, Reserved::default(), demand), Decision::Refuse(Limit::Replies));
    }

    proptest! {
        #[test]
        fn no_crowd_of_clients_is_admitted_up_to_the_limit(
            used_mb in 0..390_u64,
            demands in proptest::collection::vec((0..4_usize, 10..28_u32), 0..2000),
        ) {
            let needs = [Need::Request, Need::Proposal, Need::Reply, Need::LongReply];
            let mut of_class = [[0; Class::COUNT]; 4];
            let mut unallocated = 0;

            for (at, bits) in demands {
                let bytes = 1 << bits;
                let of_class = &mut of_class[at][Class::of(bytes, Some(MARKS)) as usize];
                let reserved = Reserved { unallocated, of_class: *of_class, ..Reserved::default() };
                if decision(used_mb, reserved, needs[at], bytes) == Decision::Admit {
                    *of_class += bytes;
                    unallocated += bytes;
                }
            }
            prop_assert!(used_mb * MB + unallocated <= MARKS.last() + 4 * SMALL_BYTES);
        }
    }
}
