//! The owner of a member's memory. All work asks it; `mod.rs` has the rules.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use quorate_raft::Signal;
use quorate_storage::scratch::ScratchDir;
use tokio::time::Instant;

use super::marks::{Marks, fitting_maxmemory};
use super::policy::{Class, Decision, Demand, Limit, Need, Pressure, Shortage};
use super::queue::{Line, Turns};
use super::relief::{Frees, Relief, Reliefs};
use super::reservation::{Books, Reservation, limit_of};

/// The reads of one entry may take one of this many parts of the free memory.
const READ_PARTS: u64 = 4;
/// The resident memory of an open checkpoint store, with its gaps. No setting reduces it.
const STORE_BYTES: u64 = 64 << 20;
/// The stores of loading replicas may take this many shares.
const LOADING_SHARES: usize = 4;
/// The buffers of a backup, of its spill and of its connection.
const BACKUP_BUFFER_BYTES: u64 = 6 << 20;
/// The index of a spilled backup takes one of this many parts of the data.
const BACKUP_INDEX_PARTS: u64 = 50;

/// A member's limit, the memory that it uses, and the work that has reserved more.
#[derive(Debug, Default)]
pub struct Headroom {
    books: Arc<Books>,
    lines: [[Line; Class::COUNT]; Need::COUNT],
    reliefs: Arc<Reliefs>,
    /// See [`Headroom::data_limit`]; 0: none.
    data_limit: AtomicU64,
    /// See [`Headroom::announce_data`].
    announced_data: AtomicU64,
    entries_in_flight: AtomicU32,
    /// See [`Headroom::set_other_leaders`].
    other_leaders: AtomicU32,
    scratch_dir: OnceLock<Arc<ScratchDir>>,
    /// The log has reported that the data is near its limit.
    pub(super) has_warned: AtomicBool,
}

/// Reservations.
impl Headroom {
    /// Reserves memory, and waits for it if the rule of the need says so. Cancelling the call leaves the queue.
    #[doc(hidden)]
    pub async fn reserve(&self, need: Need, bytes: u64) -> Result<Reservation, Limit> {
        let demand = Demand::new(need, bytes);
        self.reserve_in(self.line_of(demand), Instant::now(), || demand).await
    }

    /// Like [`Headroom::reserve`], for one of many clients of a tenant. Only the tenant's first client of each need and
    /// class joins the member's line, so tenants take turns there.
    pub(super) async fn reserve_in_turn(&self, turns: &Turns, need: Need, bytes: u64) -> Result<Reservation, Limit> {
        let arrival = Instant::now();
        let demand = Demand::new(need, bytes);

        let _waiting = self.books.waiting_clients.add_one();
        let _turn = turns.take(need, Class::of(bytes, self.marks())).await;
        self.reserve_in(self.line_of(demand), arrival, || demand).await
    }

    /// Reserves memory if that needs no wait.
    #[doc(hidden)]
    pub fn try_reserve(&self, need: Need, bytes: u64) -> Result<Reservation, Limit> {
        let demand = Demand::new(need, bytes);
        self.attempt_behind(self.line_of(demand), demand).map_err(limit_of)
    }

    /// Makes `held` cover these bytes, if that needs no wait: reserves them, or raises the reservation that it has.
    #[doc(hidden)]
    pub fn try_cover(&self, held: &mut Option<Reservation>, need: Need, bytes: u64) -> Result<(), Limit> {
        match held {
            Some(reservation) if reservation.bytes() >= bytes => Ok(()),
            Some(reservation) => reservation.expect(bytes),
            None => self.try_reserve(need, bytes).map(|reservation| *held = Some(reservation)),
        }
    }

    /// An empty reservation, for work that [grows](Reservation::grow) piece by piece.
    #[doc(hidden)]
    pub fn reserve_nothing(&self, need: Need) -> Reservation {
        self.books.empty(need)
    }

    /// Like [`Headroom::reserve`], for work that has a limit and a line of its own. `demand` is called for each
    /// attempt.
    pub(super) async fn reserve_in(
        &self,
        line: &Line,
        arrival: Instant,
        demand: impl Fn() -> Demand,
    ) -> Result<Reservation, Limit> {
        let shortage = demand().need.rule().shortage;
        let first_attempt = self.attempt_behind(line, demand());
        if first_attempt.is_ok() || shortage == Shortage::Fails {
            return first_attempt.map_err(limit_of);
        }

        let _urgency = self.reliefs.hurry();
        line.wait(&self.books, &self.reliefs, shortage, arrival, || self.books.attempt(demand())).await
    }

    /// Asks the policy, unless earlier work waits in the line.
    fn attempt_behind(&self, line: &Line, demand: Demand) -> Result<Reservation, Decision> {
        if line.is_empty() { self.books.attempt(demand) } else { Err(Decision::Wait(Limit::Member)) }
    }

    fn line_of(&self, demand: Demand) -> &Line {
        &self.lines[demand.need as usize][Class::of(demand.bytes, self.marks()) as usize]
    }

    /// All bytes that the work of one need has reserved.
    #[doc(hidden)]
    pub fn reserved_bytes(&self, need: Need) -> u64 {
        self.books.bytes_of(need)
    }

    /// Lets the work that waits ask again, because a limit of its own has more room.
    pub(super) fn note_own_room(&self) {
        self.books.room_changed.notify();
    }

    /// Whether connections may have [spare buffers](Need::SpareBuffer). Otherwise they reserve all that they take.
    #[doc(hidden)]
    #[inline]
    pub fn has_plenty(&self) -> bool {
        self.books.admits(Demand::new(Need::SpareBuffer, 0))
    }

    /// Whether work may keep this much memory, which it has allocated without a reservation.
    #[doc(hidden)]
    pub fn may_keep(&self, need: Need, bytes: usize) -> bool {
        self.books.admits(Demand::allocated(need, bytes as u64))
    }

    /// Waits until this member may write a checkpoint. The other checkpoints hurry meanwhile.
    #[doc(hidden)]
    pub async fn reserve_store(&self) -> Reservation {
        let mut store = self.reserve(Need::Store, STORE_BYTES).await.expect("invariant: a store waits forever");
        store.note_allocated();
        store
    }

    /// Reserves what the download of a backup of this much data keeps, even after it has spilled its view.
    #[doc(hidden)]
    pub fn reserve_backup(&self, data_bytes: u64) -> Result<Reservation, Limit> {
        let mut backup = self.try_reserve(Need::Backup, BACKUP_BUFFER_BYTES + data_bytes / BACKUP_INDEX_PARTS)?;
        backup.note_allocated();
        Ok(backup)
    }

    /// Counts the kernel's receive buffer of a new connection. The sample shows how much of it is used.
    #[doc(hidden)]
    pub fn reserve_socket(&self, buffer_bytes: u64) -> Reservation {
        let demand = Demand::allocated(Need::Socket, buffer_bytes);
        self.books.attempt(demand).expect("invariant: a socket is always admitted")
    }

    /// The size to which the kernel's buffers of the next connection must be limited, if any.
    #[doc(hidden)]
    pub fn socket_buffer_limit(&self) -> Option<u64> {
        self.marks()?.socket_buffer_limit(self.reserved_bytes(Need::Socket))
    }
}

/// The limit, and what follows from it alone.
impl Headroom {
    pub(super) fn configure(&self, limit: u64, maxmemory: u64) {
        self.books.marks.set(Marks { limit, maxmemory });

        let data_limit = |marks: Marks| if maxmemory == 0 { fitting_maxmemory(limit) } else { marks.overfull() };
        self.data_limit.store(self.marks().map_or(0, data_limit), Relaxed);
    }

    #[inline]
    fn marks(&self) -> Option<Marks> {
        self.books.marks.get()
    }

    /// The limit in bytes; 0: none.
    #[inline]
    pub(super) fn limit(&self) -> u64 {
        self.marks().map_or(0, |marks| marks.limit)
    }

    /// The data from which the member rejects growing writes, whatever the tenants' policies are. Without `maxmemory`,
    /// it takes the place of that setting.
    #[inline]
    pub(super) fn data_limit(&self) -> Option<u64> {
        Some(self.data_limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// The most data that other members and sites should give this member.
    pub fn capacity(&self) -> Option<u64> {
        self.marks().map(Marks::capacity)
    }

    /// Whether the member could load this much data, and still work.
    pub fn can_hold(&self, data_bytes: u64) -> bool {
        self.marks().is_none_or(|marks| data_bytes <= marks.overfull().max(marks.critical_allocation()))
    }

    /// Changes the data that a staged snapshot will add. Returns the sum for all snapshots.
    pub fn announce_data(&self, before: u64, after: u64) -> u64 {
        let change = after.wrapping_sub(before);
        self.announced_data.fetch_add(change, Relaxed).wrapping_add(change)
    }

    /// The most that one cache, or the buffers of one kind of work, should take.
    pub fn share(&self) -> usize {
        self.marks().and_then(|marks| usize::try_from(marks.share()).ok()).unwrap_or(usize::MAX)
    }

    /// How many replicas may load their checkpoints at a time. The free memory cannot tell, because their data is still
    /// to come.
    pub fn parallel_loads(&self) -> usize {
        (self.share().saturating_mul(LOADING_SHARES) / STORE_BYTES as usize).max(1)
    }

    /// Sets where work keeps the data that does not fit in memory.
    pub fn set_scratch_dir(&self, dir: Arc<ScratchDir>) {
        self.scratch_dir.get_or_init(|| dir);
    }

    /// That directory, if the member has a limit.
    pub fn scratch_dir(&self) -> Option<&Arc<ScratchDir>> {
        self.scratch_dir.get().filter(|_| self.limit() > 0)
    }
}

/// The sample, and the pressure that follows from it.
impl Headroom {
    /// Records the resident memory of the process, and returns the part of it that is not allocated.
    pub fn note_resident(&self, resident: u64) -> u64 {
        let unallocated = self.books.sampler.note_resident(resident);
        self.reliefs.changed.notify();
        self.books.room_changed.notify();
        unallocated
    }

    /// Records the memory that the kernel holds for the process. Call [`Headroom::note_resident`] next.
    #[doc(hidden)]
    pub fn note_kernel(&self, bytes: u64) {
        self.books.sampler.note_kernel(bytes);
    }

    /// Records the memory that views and deleted values keep. Call [`Headroom::note_resident`] next.
    #[doc(hidden)]
    pub fn note_held(&self, bytes: u64) {
        // Without a relief, nothing says that this memory will be freed soon.
        self.books.sampler.note_releasing(if self.reliefs.running() > 0 { bytes } else { 0 });
    }

    /// The last figure of [`Headroom::note_kernel`].
    #[doc(hidden)]
    pub fn kernel_bytes(&self) -> u64 {
        self.books.sampler.kernel()
    }

    /// Notes that a part of an account has changed its size.
    #[cfg(madsim)]
    pub(super) fn note_account(&self, before: u64, after: u64) {
        self.books.sampler.note_account(before, after);
    }

    /// The highest sum of the member's accounts since the last call.
    #[cfg(madsim)]
    pub fn take_peak_of_accounts(&self) -> u64 {
        self.books.sampler.take_peak()
    }

    #[inline]
    fn used_bytes(&self) -> u64 {
        self.books.sampler.sample().used()
    }

    /// The bytes that are left below the critical mark.
    #[inline]
    pub fn free_bytes(&self) -> u64 {
        self.marks().map_or(u64::MAX, |marks| marks.free(self.used_bytes()))
    }

    /// The present pressure.
    #[inline]
    pub fn pressure(&self) -> Pressure {
        self.marks().map_or(Pressure::Low, |marks| Pressure::of(self.used_bytes(), marks.high(), marks.critical()))
    }

    /// The pressure by the allocated bytes alone, which has lower marks.
    #[inline]
    pub(super) fn allocation_pressure(&self) -> Pressure {
        let Some(marks) = self.marks() else { return Pressure::Low };
        Pressure::of(self.books.sampler.sample().allocated, marks.high_allocation(), marks.critical_allocation())
    }

    /// Whether half of the reserve is used. The member then gives up work that it has accepted, and closes large
    /// connections.
    pub fn is_exhausted(&self) -> bool {
        self.marks().is_some_and(|marks| self.used_bytes() >= marks.exhausted())
    }

    /// Whether even small requests get no memory, except for one at a time.
    #[doc(hidden)]
    pub fn is_past_last_mark(&self) -> bool {
        self.marks().is_some_and(|marks| self.used_bytes() >= marks.last())
    }

    /// Whether the member is about to be killed, and has allocated more than any data that fits.
    #[inline]
    pub fn overflows(&self) -> bool {
        self.is_exhausted() && !self.can_hold(self.books.sampler.sample().allocated)
    }

    /// Signals that the pressure may have changed.
    pub fn changed(&self) -> &Signal {
        &self.reliefs.changed
    }

    /// Waits until the pressure is high or critical.
    pub async fn until_pressed(&self) {
        self.changed().until(|| self.pressure() > Pressure::Low).await;
    }
}

/// Log entries. They cannot fail for local reasons, so they take no reservation. The leader gives each a budget, and a
/// replica that is short of memory lets them wait for its reliefs.
impl Headroom {
    /// The memory that the commands of the next entry may create; 0: any amount.
    ///
    /// The entries in flight have not used their budgets yet, and neither have those of other leaders. So all these
    /// divide the memory.
    pub fn entry_budget(&self) -> u64 {
        self.entry_budget_beside(0)
    }

    /// Like [`Headroom::entry_budget`], while values share this much memory. A restart needs it, so it is not free.
    #[doc(hidden)]
    pub fn entry_budget_beside(&self, shared_bytes: u64) -> u64 {
        let Some(marks) = self.marks() else { return 0 };
        let of_all_leaders = marks.entry_budget(self.used_bytes() + shared_bytes, self.entries_in_flight.load(Relaxed));
        let leaders = u64::from(self.other_leaders.load(Relaxed)) + 1;

        // A budget of 0 would allow any amount.
        (of_all_leaders / leaders).max(1)
    }

    /// The memory for the replies of the reads in an entry that is applied now. Other threads may be applying entries,
    /// too.
    #[inline]
    pub fn room_for_reads(&self) -> u64 {
        self.free_bytes() / READ_PARTS
    }

    /// The bytes that are left before the memory is exhausted, for a reply that must not be dropped.
    #[doc(hidden)]
    pub fn last_bytes(&self) -> u64 {
        self.marks().map_or(u64::MAX, |marks| marks.exhausted().saturating_sub(self.used_bytes()))
    }

    /// Sets how many other members lead shards of which this member has a replica.
    pub fn set_other_leaders(&self, count: u32) {
        self.other_leaders.store(count, Relaxed);
    }

    /// Counts the entries that this member has proposed, and that have no result yet.
    pub fn entries_in_flight(&self) -> &AtomicU32 {
        &self.entries_in_flight
    }

    /// Announces work that will give memory back. Under critical pressure, entries wait for it.
    ///
    /// Invariant: that work ends by itself. It waits for no entry, client or other member.
    pub fn begin_relief(self: &Arc<Self>) -> Relief {
        self.reliefs.begin(Frees::Other)
    }

    /// Like [`Headroom::begin_relief`], for work that reads a view.
    pub fn begin_view_relief(self: &Arc<Self>) -> Relief {
        self.reliefs.begin(Frees::View)
    }

    /// Waits while the caller `needs` what a relief frees. Later reliefs do not count, so a series of them cannot stop
    /// it for good.
    pub async fn until_relieved(&self, needs: impl Fn(Frees) -> bool) {
        self.reliefs.until_ended(needs).await;
    }

    /// The number of reliefs that have not ended.
    #[doc(hidden)]
    pub fn running_reliefs(&self) -> usize {
        self.reliefs.running()
    }

    /// Whether something waits for the reliefs or for a reservation. That can happen even under low pressure.
    pub fn has_waiters(&self) -> bool {
        self.reliefs.are_urgent()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::future::join_all;
    use futures_util::poll;
    use tokio::time::timeout;

    use super::*;

    const MB: u64 = 1 << 20;

    /// A member with 100 MB below its critical mark.
    fn member() -> Arc<Headroom> {
        let headroom = Arc::<Headroom>::default();
        headroom.configure(400 * MB, 200 * MB);
        headroom.note_resident(260 * MB);
        headroom
    }

    #[tokio::test]
    async fn a_line_admits_in_the_order_of_arrival() {
        let headroom = member();
        let running = headroom.try_reserve(Need::Request, 70 * MB).unwrap();
        let mut first = pin!(headroom.reserve(Need::Request, 90 * MB));
        let mut second = pin!(headroom.reserve(Need::Request, 20 * MB));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());

        drop(running);
        assert!(poll!(&mut second).is_pending());
        let first = first.await.unwrap();
        assert!(poll!(&mut second).is_pending() && headroom.has_waiters());

        drop(first);
        assert!(second.await.is_ok());
        assert!(headroom.has_plenty() && !headroom.has_waiters());
    }

    #[tokio::test]
    async fn tenants_take_turns_in_a_line() {
        let headroom = member();
        let crowded = Turns::default();
        let quiet = Turns::default();
        let running = headroom.try_reserve(Need::Request, 90 * MB).unwrap();

        let mut first = pin!(headroom.reserve_in_turn(&crowded, Need::Request, 90 * MB));
        let mut second = pin!(headroom.reserve_in_turn(&crowded, Need::Request, 90 * MB));
        let mut neighbour = pin!(headroom.reserve_in_turn(&quiet, Need::Request, 90 * MB));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(poll!(&mut neighbour).is_pending());

        drop(running);
        drop(first.await.unwrap());
        assert!(poll!(&mut second).is_pending());
        assert!(neighbour.await.is_ok());
    }

    #[tokio::test]
    async fn a_timeout_refuses_its_own_request_and_admits_none() {
        let headroom = member();
        let _stalled = headroom.try_reserve(Need::Request, 90 * MB).unwrap();

        let outcomes = join_all((0..1000).map(|_| headroom.reserve(Need::Request, 40 * MB))).await;
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(Limit::Member))));
    }

    #[tokio::test]
    async fn work_waits_only_behind_its_own_need_and_class() {
        let headroom = member();
        let _most = headroom.try_reserve(Need::Request, 70 * MB).unwrap();
        let mut large = pin!(headroom.reserve(Need::Request, 40 * MB));
        assert!(poll!(&mut large).is_pending());

        assert!(headroom.try_reserve(Need::Request, 20 * MB).is_err());
        assert!(headroom.try_reserve(Need::Request, 20 << 10).is_ok());
        assert!(headroom.try_reserve(Need::Reply, 20 * MB).is_ok());
    }

    #[tokio::test]
    async fn a_request_outwaits_the_relief_that_makes_room_for_it() {
        let headroom = member();
        let checkpoint = headroom.begin_view_relief();
        let mut request = pin!(headroom.reserve(Need::Request, 120 * MB));
        assert!(timeout(Duration::from_secs(2), &mut request).await.is_err());

        drop(checkpoint);
        headroom.note_resident(230 * MB);
        assert!(request.await.is_ok());
    }

    #[test]
    fn a_proposal_does_not_reserve_the_copies_of_its_request_again() {
        let headroom = member();
        let _request = headroom.try_reserve(Need::Request, 90 * MB).unwrap();
        let _own = headroom.try_reserve(Need::Proposal, 60 * MB).unwrap();
        assert!(headroom.try_reserve(Need::Proposal, 60 * MB).is_err());
    }

    #[test]
    fn allocated_bytes_count_only_in_the_sample() {
        let headroom = member();
        let mut request = headroom.try_reserve(Need::Request, 90 * MB).unwrap();
        assert_eq!(request.expect(101 * MB), Err(Limit::Member));
        assert!(!headroom.has_plenty());

        request.expect(60 * MB).unwrap();
        assert!(headroom.has_plenty() && request.bytes() == 90 * MB);
    }

    #[test]
    fn the_memory_of_the_kernel_causes_pressure() {
        let headroom = member();
        headroom.note_kernel(152 * MB);
        assert_eq!(headroom.note_resident(260 * MB), 260 * MB);
        assert!(headroom.is_exhausted());
    }
}
