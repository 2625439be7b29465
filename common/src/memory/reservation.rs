//! The one guard of work that needs memory, and the sums of all such guards.
//!
//! A reservation has two parts. The *unallocated* bytes count on top of the sample, because the work is about to
//! allocate them. The *allocated* bytes are in the sample already, and count only towards the share of their need.
//!
//! Invariant: the policy's decision and the new sums are one step under the lock, so no two get the same memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use quorate_raft::Signal;

use super::count::Count;
use super::marks::{Marks, SharedMarks};
use super::policy::{Class, Decision, Demand, Limit, Need, OwnLimit, Reserved, decide};
use super::sample::Sampler;

/// The limit of a member, its memory in use, and all its reservations.
#[derive(Debug, Default)]
pub(super) struct Books {
    pub(super) marks: SharedMarks,
    pub(super) sampler: Sampler,
    sums: Mutex<Sums>,
    /// A copy of [`Sums::unallocated`], which needs no lock.
    unallocated: AtomicU64,
    /// The clients that wait for a reservation.
    pub(super) waiting_clients: Count,
    /// Notified when work that waits may fit.
    pub(super) room_changed: Signal,
}

/// What one reservation adds to the sums.
#[derive(Clone, Copy, Debug)]
struct Entry {
    need: Need,
    class: Class,
    bytes: u64,
    unallocated: u64,
}

impl Entry {
    fn of(demand: Demand, marks: Option<Marks>) -> Self {
        let Demand { need, bytes, unallocated, .. } = demand;
        debug_assert!(unallocated <= bytes, "invariant: a demand includes its unallocated bytes ({demand:?})");
        Self { need, class: Class::of(bytes, marks), bytes, unallocated }
    }
}

#[derive(Debug, Default)]
struct Sums {
    bytes: [[u64; Class::COUNT]; Need::COUNT],
    unallocated: [u64; Need::COUNT],
}

impl Sums {
    fn add(&mut self, entry: Entry) {
        self.bytes[entry.need as usize][entry.class as usize] += entry.bytes;
        self.unallocated[entry.need as usize] += entry.unallocated;
    }

    fn remove(&mut self, entry: Entry) {
        let bytes = &mut self.bytes[entry.need as usize][entry.class as usize];
        debug_assert!(entry.bytes <= *bytes, "invariant: the sums include each reservation ({entry:?})");

        *bytes -= entry.bytes;
        self.unallocated[entry.need as usize] -= entry.unallocated;
    }

    fn of_need(&self, need: Need) -> u64 {
        self.bytes[need as usize].iter().sum()
    }

    /// The bytes that work is about to allocate. The request of this member's client has reserved the same copies as
    /// its proposal, so only the larger of those two sums counts.
    fn unallocated(&self) -> u64 {
        let of_requests = self.unallocated[Need::Request as usize];
        let of_proposals = self.unallocated[Need::Proposal as usize];
        self.unallocated.iter().sum::<u64>() - of_requests.min(of_proposals)
    }

    /// What the policy needs to know for a new entry.
    fn reserved_beside(&mut self, entry: Entry) -> Reserved {
        // The entry may be a proposal whose copies are reserved already.
        self.add(entry);
        let unallocated = self.unallocated() - entry.unallocated;
        self.remove(entry);

        let allocated_by = |need: Need| self.of_need(need) - self.unallocated[need as usize];
        Reserved {
            unallocated,
            allocated: allocated_by(Need::Request) + allocated_by(Need::LongReply),
            of_need: self.of_need(entry.need),
            of_class: self.bytes[entry.need as usize][entry.class as usize],
            // Only spare buffers depend on it, and they take no reservation.
            waiting_clients: 0,
        }
    }
}

impl Books {
    /// Asks the policy about memory that shows in the sample at once, and so needs no reservation and no lock.
    #[inline]
    pub(super) fn admits(&self, demand: Demand) -> bool {
        let reserved = Reserved {
            unallocated: self.unallocated.load(Relaxed),
            waiting_clients: self.waiting_clients.get(),
            ..Reserved::default()
        };
        decide(self.marks.get(), self.sampler.sample(), reserved, demand) == Decision::Admit
    }

    /// All bytes that the work of one need has reserved.
    pub(super) fn bytes_of(&self, need: Need) -> u64 {
        self.sums.lock().of_need(need)
    }

    pub(super) fn empty(self: &Arc<Self>, need: Need) -> Reservation {
        Reservation { books: self.clone(), entry: Entry::of(Demand::new(need, 0), None) }
    }

    /// Asks the policy once. The error is never [`Decision::Admit`].
    pub(super) fn attempt(self: &Arc<Self>, demand: Demand) -> Result<Reservation, Decision> {
        let entry = self.exchange(None, demand)?;
        Ok(Reservation { books: self.clone(), entry })
    }

    /// Replaces the `earlier` entry of some work by one for `demand`, if the policy admits that.
    fn exchange(&self, earlier: Option<Entry>, demand: Demand) -> Result<Entry, Decision> {
        let marks = self.marks.get();
        let wanted = Entry::of(demand, marks);

        let mut sums = self.sums.lock();
        if let Some(earlier) = earlier {
            sums.remove(earlier);
        }
        let decision = decide(marks, self.sampler.sample(), sums.reserved_beside(wanted), demand);

        let is_admitted = decision == Decision::Admit;
        if let Some(entry) = if is_admitted { Some(wanted) } else { earlier } {
            sums.add(entry);
        }
        self.unallocated.store(sums.unallocated(), Relaxed);

        if is_admitted { Ok(wanted) } else { Err(decision) }
    }

    /// Replaces an entry by a smaller one, or removes it.
    fn reduce(&self, earlier: Entry, smaller: Option<Entry>) {
        let mut sums = self.sums.lock();
        sums.remove(earlier);
        if let Some(smaller) = smaller {
            sums.add(smaller);
        }
        self.unallocated.store(sums.unallocated(), Relaxed);
        drop(sums);

        self.room_changed.notify();
    }
}

/// The right to allocate some memory, until this is dropped.
#[derive(Debug)]
#[must_use]
#[non_exhaustive]
pub struct Reservation {
    books: Arc<Books>,
    entry: Entry,
}

impl Reservation {
    /// All its bytes, whether they are allocated or not.
    pub fn bytes(&self) -> u64 {
        self.entry.bytes
    }

    /// Notes that the work has allocated all that it has reserved.
    pub fn note_allocated(&mut self) {
        self.reduce_unallocated(0);
    }

    /// Sets the bytes that the work has yet to allocate. Fewer than before mean that it has allocated the difference.
    /// More need the policy's consent, but no wait: work that has begun goes before the work in the queue.
    pub fn expect(&mut self, unallocated: u64) -> Result<(), Limit> {
        if unallocated <= self.entry.unallocated {
            self.reduce_unallocated(unallocated);
            return Ok(());
        }

        let allocated = self.entry.bytes - self.entry.unallocated;
        self.change(Demand { bytes: allocated + unallocated, ..Demand::new(self.entry.need, unallocated) })
    }

    /// Reserves further bytes for work that has allocated all earlier ones, within a limit of its own.
    pub fn grow(&mut self, bytes: u64, own_limit: Option<OwnLimit>) -> Result<(), Limit> {
        let need = self.entry.need;
        self.change(Demand { need, bytes: self.entry.bytes + bytes, unallocated: bytes, own_limit })
    }

    /// Notes that the work has freed all but this many bytes, and allocates no more for now.
    pub fn shrink_to(&mut self, bytes: u64) {
        let smaller = Entry { bytes: bytes.min(self.entry.bytes), unallocated: 0, ..self.entry };
        self.books.reduce(self.entry, Some(smaller));
        self.entry = smaller;
    }

    fn change(&mut self, demand: Demand) -> Result<(), Limit> {
        self.entry = self.books.exchange(Some(self.entry), demand).map_err(limit_of)?;
        Ok(())
    }

    fn reduce_unallocated(&mut self, unallocated: u64) {
        if unallocated < self.entry.unallocated {
            let smaller = Entry { unallocated, ..self.entry };
            self.books.reduce(self.entry, Some(smaller));
            self.entry = smaller;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.books.reduce(self.entry, None);
    }
}

/// The limit that has kept work from being admitted.
pub(super) fn limit_of(decision: Decision) -> Limit {
    match decision {
        Decision::Wait(limit) | Decision::Refuse(limit) => limit,
        Decision::Admit => unreachable!("invariant: admitted work gets a reservation"),
    }
}
