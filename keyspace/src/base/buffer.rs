//! Growth of buffers that stay in memory for long.

/// Makes room for more bytes. The capacity follows the allocator's size classes, four for each doubling: the allocator
/// would round any other capacity up, and the buffer would not use the rest.
pub(crate) fn reserve(bytes: &mut Vec<u8>, more: usize) {
    let needed = bytes.len() + more;
    if needed > bytes.capacity() {
        let capacity = needed.next_multiple_of((needed.next_power_of_two() / 8).max(16));
        bytes.reserve_exact(capacity - bytes.len());
    }
}
