//! Lists the allocations of stored data, and moves some of them, so that the allocator can free its sparse pages.
//!
//! Invariants:
//! * A move changes only addresses. A buffer keeps even its capacity, because estimates count that.
//! * An allocation with several owners stays, with all that it refers to. A copy would take additional memory.
//! * Nothing is loaded from flash.

use std::sync::OnceLock;

use triomphe::{Arc, ThinArc};

/// A block of the allocator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Allocation {
    /// An address in the block.
    pub address: usize,
    /// The size that was requested.
    pub bytes: usize,
}

impl Allocation {
    /// Describes a block.
    pub fn new(address: usize, bytes: usize) -> Self {
        Self { address, bytes }
    }

    /// The allocation of a `Box` with this content.
    pub(crate) fn of_boxed<T: ?Sized>(content: &T) -> Self {
        Self::new(std::ptr::from_ref(content).addr(), size_of_val(content))
    }

    pub(crate) fn of_arc<T>(arc: &Arc<T>) -> Self {
        Self::new(arc.heap_ptr().addr(), size_of::<usize>() + size_of::<T>())
    }

    pub(crate) fn of_thin_arc<H>(arc: &ThinArc<H, u8>) -> Self {
        Self::new(arc.heap_ptr().addr(), size_of::<usize>() + size_of_val(&**arc))
    }

    pub(crate) fn of_vec<T>(list: &Vec<T>) -> Self {
        Self::new(list.as_ptr().addr(), list.capacity() * size_of::<T>())
    }
}

/// Receives the allocations that a survey finds. An empty buffer is reported with 0 bytes.
pub(crate) type Census<'a> = dyn FnMut(Allocation) + 'a;

/// Decides which allocations move. The keyspace does not know the allocator's pages.
pub trait MovePlan {
    /// Whether an allocation should move.
    fn includes(&self, allocation: Allocation) -> bool;

    /// Records where the allocator has put a copy.
    fn note_copy(&mut self, copy: Allocation);
}

/// What defragmenting has done.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct MoveCounts {
    /// Allocations that have moved.
    pub hits: u64,
    /// Allocations that the plan has left in place.
    pub misses: u64,
    /// Keys of which an allocation has moved.
    pub key_hits: u64,
    /// The other keys.
    pub key_misses: u64,
}

/// Carries out a [`MovePlan`].
pub(crate) struct Mover<'a> {
    pub(crate) plan: &'a mut dyn MovePlan,
    pub(crate) counts: &'a mut MoveCounts,
}

impl Mover<'_> {
    /// Whether the caller should move an allocation. If it does, it calls [`Mover::moved`].
    pub(crate) fn wants(&mut self, allocation: Allocation) -> bool {
        if allocation.bytes == 0 {
            return false;
        }

        let is_wanted = self.plan.includes(allocation);
        self.counts.misses += u64::from(!is_wanted);
        is_wanted
    }

    pub(crate) fn moved(&mut self, copy: Allocation) {
        self.counts.hits += 1;
        self.plan.note_copy(copy);
    }

    /// Moves an `Arc` if the plan includes it, and returns its content. `None` if it is shared. `take` fills the new
    /// allocation.
    pub(crate) fn arc<'t, T>(&mut self, arc: &'t mut Arc<T>, take: impl FnOnce(&mut T) -> T) -> Option<&'t mut T> {
        let allocation = Allocation::of_arc(arc);
        let content = Arc::get_mut(arc)?;
        if self.wants(allocation) {
            *arc = Arc::new(take(content));
            self.moved(Allocation::of_arc(arc));
        }
        Arc::get_mut(arc)
    }

    /// Moves a vector's buffer if the plan includes it. What the elements refer to stays.
    pub(crate) fn vec<T>(&mut self, list: &mut Vec<T>) {
        if self.wants(Allocation::of_vec(list)) {
            let mut copy = Vec::with_capacity(list.capacity());
            copy.append(list);
            *list = copy;
            self.moved(Allocation::of_vec(list));
        }
    }

    /// Moves a boxed slice, if the plan includes it.
    pub(crate) fn slice<T>(&mut self, slice: &mut Box<[T]>) {
        let mut list = std::mem::take(slice).into_vec();
        self.vec(&mut list);
        *slice = list.into_boxed_slice();
    }

    /// Moves the content of a box, if the plan includes it.
    pub(crate) fn boxed<T>(&mut self, old: Box<T>) -> Box<T> {
        if !self.wants(Allocation::of_boxed(&*old)) {
            return old;
        }

        let copy = Box::write(Box::new_uninit(), *old);
        self.moved(Allocation::of_boxed(&*copy));
        copy
    }
}

/// Names a *piece* of a structure: one leaf of a trie, or all of a small structure. The first piece is at 0.
///
/// Positions ascend, and stay valid when the structure changes. So a pass can pause after each piece, and always ends.
pub(crate) type Position = u64;

/// Stored data that owns allocations. Both methods visit one piece, and return the position of the next one.
pub(crate) trait Relocate {
    /// Reports the allocations of a piece, including the shared ones.
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position>;

    /// Moves the allocations of a piece that the plan includes.
    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position>;
}

/// Implements [`Relocate`] for a type whose allocations are all in one field. Each pattern binds that field for a
/// variant.
macro_rules! relocate_field {
    ($Type:ty: $($pattern:pat => $field:ident),+) => {
        const _: () = {
            use $crate::base::relocate::{Census, Mover, Position, Relocate};

            impl Relocate for $Type {
                fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
                    match self {
                        $($pattern => $field.survey(at, census),)+
                    }
                }

                fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
                    match self {
                        $($pattern => $field.relocate(at, mover),)+
                    }
                }
            }
        };
    };
}
pub(crate) use relocate_field;

/// Calls `visit` for all pieces of a small structure.
pub(crate) fn each_piece(mut visit: impl FnMut(Position) -> Option<Position>) {
    let mut at = 0;
    while let Some(next) = visit(at) {
        at = next;
    }
}

impl Relocate for Vec<u8> {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(self));
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(self);
        None
    }
}

impl Relocate for Box<[u8]> {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_boxed(&**self));
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.slice(self);
        None
    }
}

impl Relocate for ThinArc<(), u8> {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_thin_arc(self));
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        if Self::strong_count(self) == 1 && mover.wants(Allocation::of_thin_arc(self)) {
            *self = Self::from_header_and_slice((), &self.slice);
            mover.moved(Allocation::of_thin_arc(self));
        }
        None
    }
}

/// The items of a leaf. Each must be a single piece.
impl<T: Relocate> Relocate for Vec<T> {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(self));
        for item in self {
            item.survey(0, census);
        }
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(self);
        for item in self {
            item.relocate(0, mover);
        }
        None
    }
}

/// The head of a collection. Its clone is cheap, because it shares the elements.
impl<T: Relocate + Clone> Relocate for Box<T> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        if at == 0 {
            census(Allocation::of_boxed(&**self));
        }
        T::survey(self, at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        if at == 0 && mover.wants(Allocation::of_boxed(&**self)) {
            let copy = self.clone();
            mover.moved(Allocation::of_boxed(&*copy));
            *self = copy;
        }
        T::relocate(self, at, mover)
    }
}

/// A leaf or a page, which is a single piece.
impl<T: Relocate + Default> Relocate for Arc<T> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_arc(self));
        T::survey(self, at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.arc(self, std::mem::take)?.relocate(at, mover)
    }
}

/// The cache of data on flash.
impl<T: Relocate> Relocate for OnceLock<T> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        self.get()?.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        self.get_mut()?.relocate(at, mover)
    }
}
