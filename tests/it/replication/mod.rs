//! What a group promises while its members form it, join, leave and fail: no lost write, and no stale read.

mod apply_threads;
mod durability;
mod forming;
mod identity;
mod large_writes;
mod membership;
mod snapshots;
mod stale_reads;
mod witnesses;
