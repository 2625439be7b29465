//! Work that gives memory back: a checkpoint, a spill, the freeing of deleted values. Entries can wait for such work,
//! and for nothing else.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::panicking;

use parking_lot::Mutex;
use quorate_raft::Signal;

use super::count::{Count, Counted};

/// What a relief gives back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frees {
    /// The old data that its view keeps. That is little unless many entries were applied meanwhile.
    View,
    /// Other memory.
    Other,
}

/// The reliefs of a member.
#[derive(Debug, Default)]
pub(super) struct Reliefs {
    running: Mutex<Running>,
    /// The tasks that wait for memory.
    waiters: Count,
    /// Notified when the pressure may have changed, and when a [`Relief`] ends.
    pub(super) changed: Signal,
}

#[derive(Debug, Default)]
struct Running {
    by_number: BTreeMap<u64, Frees>,
    next_number: u64,
}

/// See [`Headroom::begin_relief`](super::Headroom::begin_relief). The work ends when this is dropped.
#[derive(Debug)]
pub struct Relief {
    reliefs: Arc<Reliefs>,
    number: u64,
}

impl Reliefs {
    pub(super) fn begin(self: &Arc<Self>, frees: Frees) -> Relief {
        let mut running = self.running.lock();
        let number = running.next_number;
        running.next_number += 1;
        running.by_number.insert(number, frees);
        Relief { reliefs: self.clone(), number }
    }

    /// Waits while the caller `needs` what a relief frees. Later reliefs do not count, so a series of them cannot stop
    /// it for good.
    pub(super) async fn until_ended(&self, needs: impl Fn(Frees) -> bool) {
        let _urgency = self.hurry();
        // Work that reacts to the pressure should not wait for the next sample.
        self.changed.notify();

        let first_later = self.running.lock().next_number;
        let must_wait = || self.running.lock().by_number.range(..first_later).any(|(_, frees)| needs(*frees));
        self.changed.until(|| !must_wait()).await;
    }

    pub(super) fn running(&self) -> usize {
        self.running.lock().by_number.len()
    }

    /// Makes the reliefs hurry, until the result is dropped.
    pub(super) fn hurry(&self) -> Counted<'_> {
        self.waiters.add_one()
    }

    pub(super) fn are_urgent(&self) -> bool {
        self.waiters.get() > 0
    }
}

impl Drop for Relief {
    fn drop(&mut self) {
        let ended = self.reliefs.running.lock().by_number.remove(&self.number);
        debug_assert!(ended.is_some() || panicking(), "invariant: a relief is registered until it ends");
        self.reliefs.changed.notify();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_caller_waits_only_for_the_reliefs_that_it_finds() {
        let reliefs = Arc::<Reliefs>::default();
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(pin!(reliefs.until_ended(|_| true)).poll(cx).is_ready());

        let earlier = reliefs.begin(Frees::Other);
        assert!(pin!(reliefs.until_ended(|frees| frees == Frees::View)).poll(cx).is_ready());
        let mut waiting = pin!(reliefs.until_ended(|_| true));
        assert!(waiting.as_mut().poll(cx).is_pending());

        let _later = reliefs.begin(Frees::Other);
        drop(earlier);
        assert!(waiting.poll(cx).is_ready());
    }
}
