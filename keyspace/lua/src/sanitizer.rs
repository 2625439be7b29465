//! Shows AddressSanitizer the blocks of an arena, which it would otherwise take for one valid mapping.
//!
//! In a build for fuzzing, only the blocks in use are accessible. In other builds, everything here does nothing.

#![allow(unsafe_code)]

use std::ops::Range;

#[cfg(fuzzing)]
unsafe extern "C" {
    safe fn __asan_poison_memory_region(start: *const u8, bytes: usize);
    safe fn __asan_unpoison_memory_region(start: *const u8, bytes: usize);
    safe fn __asan_address_is_poisoned(address: *const u8) -> i32;
}

/// Inaccessible bytes after each block.
pub const GAP: usize = if cfg!(fuzzing) { 32 } else { 0 };
/// Whether freed blocks are used again, which would hide a use after free.
pub const REUSES_BLOCKS: bool = !cfg!(fuzzing);

/// Makes memory inaccessible.
pub fn poison(_start: *const u8, _bytes: usize) {
    #[cfg(fuzzing)]
    __asan_poison_memory_region(_start, _bytes);
}

/// Makes memory accessible.
pub fn unpoison(_start: *const u8, _bytes: usize) {
    #[cfg(fuzzing)]
    __asan_unpoison_memory_region(_start, _bytes);
}

/// The inaccessible parts of some memory, as offsets from its start.
pub struct Poisoned(Vec<Range<usize>>);

impl Poisoned {
    /// Makes memory accessible, and returns the parts that were not.
    pub fn take(start: *const u8, bytes: usize) -> Poisoned {
        #[cfg_attr(not(fuzzing), expect(unused_mut))]
        let mut parts: Vec<Range<usize>> = Vec::new();
        // The sanitizer keeps one state for eight bytes, of which the accessible ones come first.
        #[cfg(fuzzing)]
        for end in (8..=bytes).step_by(8) {
            let is_poisoned = |at: &usize| __asan_address_is_poisoned(start.wrapping_add(*at)) != 0;
            if is_poisoned(&(end - 1)) {
                let first = (end - 8..end).find(is_poisoned).unwrap_or(end);
                match parts.last_mut() {
                    Some(last) if last.end == first => last.end = end,
                    _ => parts.push(first..end),
                }
            }
        }
        unpoison(start, bytes);
        Poisoned(parts)
    }

    /// Makes the parts inaccessible again.
    pub fn apply(&self, start: *const u8) {
        self.0.iter().for_each(|part| poison(start.wrapping_add(part.start), part.len()));
    }
}
