//! Work that gives memory back: a checkpoint, a spill, the freeing of deleted values. Entries can wait for such work,
//! and for nothing else.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::panicking;

use super::Headroom;

/// What a relief gives back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frees {
    /// The old data that its view keeps. That is little unless many entries were applied meanwhile.
    View,
    /// Other memory.
    Other,
}

/// The running reliefs, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Reliefs {
    running: BTreeMap<u64, Frees>,
    next: u64,
    /// Each task that waits for one has a clone.
    waiters: Arc<()>,
}

/// See [`Headroom::begin_relief`]. The work ends when this is dropped.
#[derive(Debug)]
pub struct Relief {
    headroom: Arc<Headroom>,
    number: u64,
}

impl Headroom {
    /// Announces work that will give memory back. Under critical pressure, entries wait for it.
    ///
    /// Invariant: that work ends by itself. It waits for no entry, client or other member.
    pub fn begin_relief(self: &Arc<Self>) -> Relief {
        self.register(Frees::Other)
    }

    /// Like [`Headroom::begin_relief`], for work that reads a view.
    pub fn begin_view_relief(self: &Arc<Self>) -> Relief {
        self.register(Frees::View)
    }

    fn register(self: &Arc<Self>, frees: Frees) -> Relief {
        let mut reliefs = self.reliefs.lock();
        let number = reliefs.next;
        reliefs.next += 1;
        reliefs.running.insert(number, frees);
        Relief { headroom: self.clone(), number }
    }

    /// Waits while the caller `needs` what a relief frees. Later reliefs do not count, so a series of them cannot stop
    /// it for good.
    pub async fn until_relieved(&self, needs: impl Fn(Frees) -> bool) {
        let _waiting = self.count_as_waiter();
        // Work that reacts to the pressure should not wait for the next sample.
        self.changed.notify();

        let first_later = self.reliefs.lock().next;
        let must_wait = || self.reliefs.lock().running.range(..first_later).any(|(_, frees)| needs(*frees));
        self.changed.until(|| !must_wait()).await;
    }

    /// The number of reliefs that have not ended.
    #[doc(hidden)]
    pub fn running_reliefs(&self) -> usize {
        self.reliefs.lock().running.len()
    }

    /// Makes the reliefs hurry, until the result is dropped.
    pub(super) fn count_as_waiter(&self) -> Arc<()> {
        self.reliefs.lock().waiters.clone()
    }

    /// Whether something waits for the reliefs. A large entry does that even under low pressure.
    pub fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.reliefs.lock().waiters) > 1
    }
}

impl Drop for Relief {
    fn drop(&mut self) {
        let ended = self.headroom.reliefs.lock().running.remove(&self.number);
        debug_assert!(ended.is_some() || panicking(), "invariant: a relief is registered until it ends");
        self.headroom.changed.notify();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_caller_waits_only_for_the_reliefs_that_it_finds() {
        let headroom = Arc::<Headroom>::default();
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(pin!(headroom.until_relieved(|_| true)).poll(cx).is_ready());

        let earlier = headroom.begin_relief();
        assert!(pin!(headroom.until_relieved(|frees| frees == Frees::View)).poll(cx).is_ready());
        let mut waiting = pin!(headroom.until_relieved(|_| true));
        assert!(waiting.as_mut().poll(cx).is_pending());

        let _later = headroom.begin_relief();
        drop(earlier);
        assert!(waiting.poll(cx).is_ready());
    }
}
