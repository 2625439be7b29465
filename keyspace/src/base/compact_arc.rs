//! A shared allocation with a header, bytes, and optionally a box. Each key and each member of a large sorted set is
//! one.
//!
//! ```text
//! count u32 · shape u32 · header · [box] · bytes
//! ```
//!
//! triomphe's `ThinArc` has the same use, but its count and its length take 8 bytes each, and a box in its header takes
//! 8 bytes even if it is missing. For a short key, those 16 bytes are a quarter of its memory.

#![allow(unsafe_code, reason = "no safe type has a thin pointer, a 32-bit count and an optional field")]

use std::alloc::{self, Layout};
use std::convert::Infallible;
use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, fence};

use crate::base::relocate::Allocation;

/// Set in the shape if the allocation has room for a box. The other bits are the number of bytes.
const HAS_BOX: u32 = 1 << 31;
/// A clone beyond this count aborts the process, as with `Arc`. Other threads cannot make the count wrap before that.
const MOST_REFERENCES: u32 = u32::MAX / 2;

/// The start of the allocation.
#[repr(C)]
struct Prefix<H> {
    count: AtomicU32,
    /// Never changes.
    shape: u32,
    header: H,
}

/// A counted reference to a header `H`, some bytes, and perhaps a `Box<B>`.
///
/// Invariant: `start` comes from `alloc` with the layout of the prefix's shape, and all of the allocation is
/// initialized. The count is the number of references, and the content changes only through [`CompactArc::get_mut`].
pub(crate) struct CompactArc<H, B = Infallible> {
    start: NonNull<Prefix<H>>,
    owned: PhantomData<(H, Box<B>)>,
}

/// The content of an allocation that nothing else refers to.
pub(crate) struct Unshared<'a, H, B> {
    pub(crate) header: &'a mut H,
    /// The room for the box, if the allocation was created with one. The box may be taken out, and put back.
    pub(crate) boxed: Option<&'a mut Option<Box<B>>>,
    pub(crate) bytes: &'a mut [u8],
}

// Safety: as for `Arc`. All references read the content, and the last one drops it on its own thread.
unsafe impl<H: Send + Sync, B: Send + Sync> Send for CompactArc<H, B> {}
// Safety: a shared reference can be cloned, so the conditions are those of `Send`.
unsafe impl<H: Send + Sync, B: Send + Sync> Sync for CompactArc<H, B> {}

impl<H, B> CompactArc<H, B> {
    /// Allocates a header and a box, with the bytes of all `pieces`.
    ///
    /// # Panics
    /// If those have 2 GiB or more. Keys and values have at most 512 MiB.
    #[inline]
    pub(crate) fn new(header: H, boxed: Option<Box<B>>, pieces: &[&[u8]]) -> Self {
        let len = pieces.iter().fold(0_usize, |len, piece| len.saturating_add(piece.len()));
        assert!(len < HAS_BOX as usize, "invariant: a key with its inline value has less than 2 GiB");
        let shape = len as u32 | if boxed.is_some() { HAS_BOX } else { 0 };

        let layout = Self::layout(shape);
        // Safety: the layout is not empty, because it has a prefix.
        let start = unsafe { alloc::alloc(layout) };
        let Some(start) = NonNull::new(start.cast::<Prefix<H>>()) else { alloc::handle_alloc_error(layout) };

        // Safety: the layout has aligned room for the prefix, for the box if there is one, and for all pieces after
        // them. The allocation is new, so it overlaps no piece.
        unsafe {
            start.write(Prefix { count: AtomicU32::new(1), shape, header });
            if boxed.is_some() {
                start.add(1).cast::<Option<Box<B>>>().write(boxed);
            }

            let mut next = start.cast::<u8>().add(Self::bytes_offset(shape));
            for piece in pieces {
                next.as_ptr().copy_from_nonoverlapping(piece.as_ptr(), piece.len());
                next = next.add(piece.len());
            }
        }
        Self { start, owned: PhantomData }
    }

    /// The size of the allocation before its bytes.
    #[inline]
    fn bytes_offset(shape: u32) -> usize {
        size_of::<Prefix<H>>() + if shape & HAS_BOX == 0 { 0 } else { size_of::<Option<Box<B>>>() }
    }

    #[inline]
    fn size(shape: u32) -> usize {
        Self::bytes_offset(shape) + (shape & !HAS_BOX) as usize
    }

    #[inline]
    fn layout(shape: u32) -> Layout {
        // The size of a type is a multiple of its alignment, so a box directly after the prefix is aligned too.
        const { assert!(align_of::<Prefix<H>>() >= align_of::<Option<Box<B>>>()) };
        Layout::from_size_align(Self::size(shape), align_of::<Prefix<H>>()).expect("the size fits the address space")
    }

    #[inline]
    fn prefix(&self) -> &Prefix<H> {
        // Safety: the prefix lives while this reference does, and cannot change while that is borrowed.
        unsafe { self.start.as_ref() }
    }

    /// Points to the room for the box, if there is any.
    #[inline]
    fn box_pointer(&self) -> Option<NonNull<Option<Box<B>>>> {
        // Safety: the end of the prefix is within the allocation, or at its end.
        let after_prefix = unsafe { self.start.add(1) };
        (self.prefix().shape & HAS_BOX != 0).then_some(after_prefix.cast())
    }

    #[inline]
    fn bytes_pointer(&self) -> NonNull<[u8]> {
        let shape = self.prefix().shape;
        // Safety: the offset is within the allocation, or at its end.
        let first = unsafe { self.start.cast::<u8>().add(Self::bytes_offset(shape)) };
        NonNull::slice_from_raw_parts(first, (shape & !HAS_BOX) as usize)
    }

    #[inline]
    pub(crate) fn header(&self) -> &H {
        &self.prefix().header
    }

    /// The content of the box.
    #[inline]
    pub(crate) fn boxed(&self) -> Option<&B> {
        // Safety: as in `prefix`.
        unsafe { self.box_pointer()?.as_ref() }.as_deref()
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        // Safety: as in `prefix`.
        unsafe { self.bytes_pointer().as_ref() }
    }

    /// The content, to change it. `None` if another reference exists.
    #[inline]
    pub(crate) fn get_mut(&mut self) -> Option<Unshared<'_, H, B>> {
        if self.references() != 1 {
            return None;
        }

        let boxed = self.box_pointer();
        let mut bytes = self.bytes_pointer();
        // Safety: this is the only reference, and it is borrowed exclusively, so nothing can clone it. The three parts
        // do not overlap.
        unsafe {
            Some(Unshared {
                header: &mut (*self.start.as_ptr()).header,
                boxed: boxed.map(|mut room| room.as_mut()),
                bytes: bytes.as_mut(),
            })
        }
    }

    /// The number of references. The reads through references that were dropped happen before this returns.
    #[inline]
    pub(crate) fn references(&self) -> u32 {
        self.prefix().count.load(Acquire)
    }

    /// Whether both refer to the same allocation.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.start == other.start
    }

    /// Its block of the allocator, without that of the box.
    #[inline]
    pub(crate) fn allocation(&self) -> Allocation {
        Allocation::new(self.start.addr().get(), Self::size(self.prefix().shape))
    }

    /// Drops the content, and frees the allocation.
    ///
    /// # Safety
    /// The count must have reached 0, and `self` must not be used again.
    #[inline(never)]
    unsafe fn free(&mut self) {
        let layout = Self::layout(self.prefix().shape);
        let boxed = self.box_pointer();

        // Safety: no reference is left, so this drops each part once. The layout is that of the allocation.
        unsafe {
            if let Some(room) = boxed {
                room.drop_in_place();
            }
            self.start.drop_in_place();
            alloc::dealloc(self.start.as_ptr().cast(), layout);
        }
    }
}

impl<H, B> Clone for CompactArc<H, B> {
    #[inline]
    fn clone(&self) -> Self {
        if self.prefix().count.fetch_add(1, Relaxed) > MOST_REFERENCES {
            std::process::abort();
        }
        Self { start: self.start, owned: PhantomData }
    }
}

impl<H, B> Drop for CompactArc<H, B> {
    #[inline]
    fn drop(&mut self) {
        // Another thread may free the allocation as soon as the count has fallen. So only the count is borrowed, as in
        // `Arc`.
        // Safety: this reference still counts.
        let count = unsafe { &(*self.start.as_ptr()).count };
        if count.fetch_sub(1, Release) != 1 {
            return;
        }

        // All uses through other references happen before the content is dropped.
        fence(Acquire);
        // Safety: this was the last reference, and it is being dropped.
        unsafe { self.free() };
    }
}

/// `.ci/long memcheck` runs these under valgrind.
#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    /// A number with a token, whose count shows how many of these exist.
    #[derive(Clone, Debug, PartialEq)]
    struct Counted(u64, Arc<()>);

    type Subject = CompactArc<Counted, Counted>;

    /// What a reference should see. References to one allocation have the same `id`.
    #[derive(Clone)]
    struct Model {
        id: usize,
        header: u64,
        has_room: bool,
        boxed: Option<u64>,
        bytes: Vec<u8>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        New(u64, Option<u64>, Vec<Vec<u8>>),
        Clone(usize),
        Drop(usize),
        /// Sets the header, the box and all bytes.
        Edit(usize, u64, Option<u64>),
    }

    fn step() -> impl Strategy<Value = Step> {
        let pieces = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..4);
        prop_oneof![
            (any::<u64>(), any::<Option<u64>>(), pieces)
                .prop_map(|(header, boxed, pieces)| Step::New(header, boxed, pieces)),
            any::<usize>().prop_map(Step::Clone),
            any::<usize>().prop_map(Step::Drop),
            any::<(usize, u64, Option<u64>)>().prop_map(|(at, header, boxed)| Step::Edit(at, header, boxed)),
        ]
    }

    fn run(steps: Vec<Step>) {
        let token = Arc::new(());
        let counted = |number| Counted(number, token.clone());
        let in_box = |number: Option<u64>| number.map(|number| Box::new(counted(number)));
        let mut all = Vec::<(Subject, Model)>::new();

        for (id, step) in steps.into_iter().enumerate() {
            let len = all.len();
            match step {
                Step::New(header, boxed, pieces) => {
                    let slices = Vec::from_iter(pieces.iter().map(Vec::as_slice));
                    let model = Model { id, header, has_room: boxed.is_some(), boxed, bytes: pieces.concat() };
                    all.push((Subject::new(counted(header), in_box(boxed), &slices), model));
                }
                _ if len == 0 => {}
                Step::Clone(at) => all.push(all[at % len].clone()),
                Step::Drop(at) => drop(all.swap_remove(at % len)),
                Step::Edit(at, header, boxed) => {
                    let is_unshared = all.iter().filter(|(_, model)| model.id == all[at % len].1.id).count() == 1;
                    let (subject, model) = &mut all[at % len];
                    assert_eq!(subject.get_mut().is_some(), is_unshared);
                    let Some(content) = subject.get_mut() else { continue };

                    *content.header = counted(header);
                    model.header = header;
                    content.bytes.fill(header as u8);
                    model.bytes.fill(header as u8);
                    assert_eq!(content.boxed.is_some(), model.has_room);
                    if let Some(room) = content.boxed {
                        *room = in_box(boxed);
                        model.boxed = boxed;
                    }
                }
            }
            check(&all, &token);
        }

        drop(all);
        assert_eq!(Arc::strong_count(&token), 1);
    }

    fn check(all: &[(Subject, Model)], token: &Arc<()>) {
        let mut tokens = 1;
        for (at, (subject, model)) in all.iter().enumerate() {
            assert_eq!(subject.header().0, model.header);
            assert_eq!(subject.boxed().map(|boxed| boxed.0), model.boxed);
            assert_eq!(subject.bytes(), model.bytes);
            assert_eq!(subject.references() as usize, all.iter().filter(|(other, _)| other.is(subject)).count());

            let is_first_reference = all[..at].iter().all(|(_, earlier)| earlier.id != model.id);
            if is_first_reference {
                tokens += 1 + usize::from(model.boxed.is_some());
            }
        }
        assert_eq!(Arc::strong_count(token), tokens);
    }

    proptest! {
        #[test]
        fn references_see_their_content_and_the_last_one_drops_it(steps in prop::collection::vec(step(), 0..60)) {
            run(steps);
        }
    }

    #[test]
    fn threads_drop_the_content_once() {
        let token = Arc::new(());
        let original = Subject::new(Counted(1, token.clone()), Some(Box::new(Counted(2, token.clone()))), &[b"bytes"]);

        std::thread::scope(|scope| {
            for own in vec![original; 4] {
                scope.spawn(move || (0..1000).for_each(|_| assert_eq!(own.clone().bytes(), b"bytes")));
            }
        });
        assert_eq!(Arc::strong_count(&token), 1);
    }

    #[test]
    fn only_a_box_that_exists_takes_room() {
        let size = |boxed| CompactArc::<u64, u8>::new(0, boxed, &[b"key"]).allocation().bytes;
        assert_eq!([size(None), size(Some(Box::new(0)))], [19, 19 + size_of::<usize>()]);
    }
}
