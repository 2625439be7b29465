//! The allocator's size classes, and the growth of buffers that stay in memory for long.

/// The memory that a block takes: mimalloc has four sizes for each power of two, and untouched pages take none.
#[inline(always)]
pub fn block_bytes(size: usize) -> usize {
    // Not `min`: the crate that has the global allocator is optimized too little to inline it.
    let step = if size > 16 << 10 { 4 << 10 } else { 1 << ((size.wrapping_sub(1) | 64).ilog2() - 2) };
    size.wrapping_add(step - 1) & !(step - 1)
}

/// Makes room for more bytes. The capacity follows the allocator's size classes, four for each doubling: the allocator
/// would round any other capacity up, and the buffer would not use the rest.
pub(crate) fn reserve(bytes: &mut Vec<u8>, more: usize) {
    let needed = bytes.len() + more;
    if needed > bytes.capacity() {
        let capacity = needed.next_multiple_of((needed.next_power_of_two() / 8).max(16));
        bytes.reserve_exact(capacity - bytes.len());
    }
}
