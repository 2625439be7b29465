//! Samples the memory of the process, and does what no single tenant or shard can do about it.
//! [`quorate_common::memory`] has the rules that the other work follows.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::allocator::PURGE_REQUESTS;
use quorate_common::memory::Pressure;
use quorate_frontend::session::Shared;
use quorate_shard::member::Member;
use tokio::time::{Instant, sleep};

/// The time between two samples under pressure. Entries that wait for memory continue at the next one.
const PRESSED_INTERVAL: Duration = Duration::from_millis(10);
/// Under pressure, freed pages return to the system once the unallocated memory has grown by this much.
const PURGE_BYTES: u64 = 4 << 20;
/// Clients may keep the pressure critical for this long, for example while they read long replies.
const CLIENT_PATIENCE: Duration = Duration::from_secs(10);
/// The time that closed connections get to free their memory.
const CLOSING_TIME: Duration = Duration::from_millis(100);
/// The memory that one script may take.
const SCRIPT_BYTES: u64 = 256 << 20;

/// Takes a sample, and returns the resident bytes that are not allocated.
pub(super) fn sample(member: &Member) -> u64 {
    let headroom = member.metrics.local.headroom();
    headroom.note_kernel(member.env.kernel_bytes());
    headroom.note_held(member.metrics.held_bytes());
    let resident = member.env.resident_bytes();

    // A simulated machine knows nothing of its member's accounts.
    #[cfg(madsim)]
    let resident = {
        let data = member.metrics.member_data();
        member.env.enforce_memory_limit(headroom.take_peak_of_accounts() + data);
        resident + data
    };
    let unallocated = headroom.note_resident(resident);

    // Simulated members share their process.
    if !cfg!(madsim) {
        quorate_keyspace::limit_large_scripts(headroom.free_bytes() / SCRIPT_BYTES);
    }
    unallocated
}

/// Samples more often while the member is short of memory. Returns freed pages to the system, and as the last resort
/// closes the largest connections.
pub(super) async fn relieve_pressure(member: Arc<Member>) {
    let headroom = member.metrics.local.headroom();
    // Work that has reserved memory, or waits for it, needs recent samples before there is any pressure.
    let is_pressed =
        || member.metrics.pressure_on_views() > Pressure::Low || !headroom.has_plenty() || headroom.has_waiters();

    loop {
        headroom.changed().until(is_pressed).await;
        let mut least_unallocated = 0;
        let mut last_below_critical = Instant::now();

        while is_pressed() {
            let unallocated = sample(&member);
            if unallocated > least_unallocated + PURGE_BYTES && !cfg!(madsim) {
                PURGE_REQUESTS.notify_one();
                least_unallocated = unallocated;
            }
            least_unallocated = least_unallocated.min(unallocated);

            if headroom.pressure() < Pressure::Critical {
                last_below_critical = Instant::now();
            }
            if headroom.is_exhausted() || last_below_critical.elapsed() >= CLIENT_PATIENCE {
                let tenants = Vec::from_iter(member.tenants.all().iter().filter_map(|tenant| Shared::of(tenant)));
                Shared::close_largest(&tenants, headroom.share());
                sleep(CLOSING_TIME).await;
            }
            sleep(PRESSED_INTERVAL).await;
        }
    }
}
