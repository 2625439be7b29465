//! Measures the index: the memory that stays when all keys are on flash. Run it with `--nocapture` to see the figures.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::Arc;

use quorate_keyspace::flash::{BlockStore, Flash, Span};
use quorate_keyspace::{SweepGoal, Sweeper};

use crate::flash::Tiered;

thread_local!(static ALLOCATED: Cell<i64> = const { Cell::new(0) });

/// Counts the bytes of each thread, rounded up to the size classes of the server's allocator.
struct Counting;

fn size_class(layout: Layout) -> i64 {
    layout.size().next_multiple_of((layout.size().next_power_of_two() / 8).max(16)) as i64
}

#[expect(unsafe_code, reason = "an allocator is an unsafe trait; this one only forwards its calls")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + size_class(layout));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.set(ALLOCATED.get() - size_class(layout));
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// A store that takes no memory.
struct Discarding;

impl BlockStore for Discarding {
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>> {
        vec![Some(0); blocks.len()]
    }

    fn read(&self, _: &[Span]) -> Result<Vec<Vec<u8>>, String> {
        Err("it has discarded the blocks".to_owned())
    }

    fn free(&self, _: Span) {}
}

/// The size of leaves depends on the number of keys in a slot, so some slots stand for a shard of each size.
#[test]
fn the_flash_index_is_small_and_its_estimate_is_close() {
    for (value_bytes, keys_per_slot) in [(100, 60), (100, 300), (100, 500), (100, 730), (500, 220)] {
        let (mut tiered, value) = (Tiered::new(), "v".repeat(value_bytes));
        let (empty, slots) = (ALLOCATED.get(), 6000 / keys_per_slot);
        for slot in 0..slots {
            tiered.run(
                &(0..keys_per_slot)
                    .fold("MSET".to_owned(), |line, n| line + &format!(" {{{slot:03}}}:{n:010} {value}")),
            );
        }
        // Frees the last effects and replies.
        tiered.run("DBSIZE");
        let keyspace = &mut tiered.member.keyspace;
        let (keys, tables) = (keyspace.keys() as f64, keyspace.table_bytes() as i64);
        let per_key = |bytes: i64| (bytes - tables) as f64 / keys;
        let resident = per_key(ALLOCATED.get() - empty);
        keyspace.sweep(&mut Sweeper::new(Flash::new(Arc::new(Discarding))), SweepGoal::UnloadAll);
        let (index, estimate) = (per_key(ALLOCATED.get() - empty), per_key(keyspace.flash_usage().memory() as i64));
        println!(
            "{:.1} million keys of 16 bytes, values of {value_bytes}: index {index:.1} bytes a key (estimate {estimate:.1}), \
             {:.1}% of {resident:.0} without flash",
            f64::from(keys_per_slot) * 16384e-6,
            100.0 * index / resident,
        );
        assert!(index < resident / 4.0 && (0.75..1.25).contains(&(estimate / index)));
    }
}
