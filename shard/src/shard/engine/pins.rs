//! Accounts for the old data that views keep in memory.
//!
//! The keyspace carries a [`Pin`], which every view of it shares, however it was cloned. If views have the pin when the
//! keyspace changes, the pin is *opened*, and the keyspace gets a new one. Until its last view is dropped, an open pin
//! has a [`Hold`], so nothing that it keeps counts towards `maxmemory`.
//!
//! What a change allocates without adding it to the data is old data that it could not free. That is charged to the
//! newest open pin, because older views can share only what the newest has. Once the views that can be revoked keep
//! more than one copy of the data together, the oldest is revoked. So a single one never is.
//!
//! A member that is short of memory cannot wait that long. Then the owners of views spill them (`spill.rs`), or give
//! them up.

use std::any::Any;
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::memory::{Headroom, Hold, Pressure};
use quorate_common::metrics::Metrics;
use quorate_keyspace::{Keyspace, View};
use quorate_raft::Signal;

/// Under high pressure, a view is spilled once it keeps one of this many parts of a share of the headroom.
const SPILL_PARTS: u64 = 4;
/// Under critical pressure, it is enough that it keeps one of this many parts of what the spill would write.
const WORTHWHILE_PARTS: u64 = 64;

/// The open pins of a replica.
pub(super) struct Pins {
    /// The oldest first.
    open: Mutex<Vec<OpenPin>>,
    has_open: AtomicBool,
    charge: Charge,
    metrics: Arc<Metrics>,
}

struct OpenPin {
    revocation: Arc<Revocation>,
    /// The size of the data that its views have.
    size: u64,
    /// The part of it that was replaced before the next open pin's views were taken.
    bytes: u64,
    _hold: Hold,
}

impl OpenPin {
    fn add(&mut self, bytes: i64) {
        self.bytes = self.bytes.saturating_add_signed(bytes).min(self.size);
    }

    /// Whether an owner waits for the revocation. This and the [`Pin`] have the other references.
    fn is_revocable(&self) -> bool {
        Arc::strong_count(&self.revocation) > 2 && !self.revocation.is_revoked.load(SeqCst)
    }
}

#[derive(Default)]
struct Revocation {
    is_revoked: AtomicBool,
    revoked: Signal,
}

struct Pin {
    pins: Arc<Pins>,
    revocation: Arc<Revocation>,
}

/// A view offers no way to change its pin.
impl RefUnwindSafe for Pin {}

impl Drop for Pin {
    fn drop(&mut self) {
        self.pins.close(&self.revocation);
    }
}

fn pin_of(view: &View) -> Option<&Pin> {
    let pin: &dyn Any = &**view.pin()?;
    pin.downcast_ref()
}

/// Ends when the owner of this view has to drop it, because it has been too slow. The future does not keep the view.
pub fn until_revoked(view: &View) -> impl Future<Output = ()> + Send + use<> {
    let revocation = pin_of(view).map(|pin| pin.revocation.clone()).unwrap_or_default();
    async move { revocation.revoked.until(|| revocation.is_revoked.load(SeqCst)).await }
}

/// Ends when the member is short of memory, and this view keeps a share of its headroom. It is for an owner that can
/// continue with a newer view. The future does not keep the view.
pub fn until_too_costly(view: &View) -> impl Future<Output = ()> + Send + use<> {
    let watch = PinWatch::of(view);
    async move {
        let Some(watch) = watch else { return std::future::pending().await };
        watch.until(|_, kept_bytes| kept_bytes > watch.headroom().share() as u64).await;
    }
}

/// Follows what a view costs, without keeping it.
pub(crate) struct PinWatch {
    pins: Arc<Pins>,
    /// Identifies the pin.
    revocation: Weak<Revocation>,
    /// The size of the view, including what is on flash.
    data_bytes: u64,
}

impl PinWatch {
    /// `None` unless the view belongs to a member with a limit.
    pub(crate) fn of(view: &View) -> Option<Self> {
        let pin = pin_of(view)?;
        let watch =
            Self { pins: pin.pins.clone(), revocation: Arc::downgrade(&pin.revocation), data_bytes: view.data_bytes() };
        watch.headroom().scratch_dir().is_some().then_some(watch)
    }

    pub(crate) fn headroom(&self) -> &Arc<Headroom> {
        self.pins.metrics.local.headroom()
    }

    /// Ends when the rest of the view has to move to the disk.
    pub(crate) async fn until_spill_is_due(&self) {
        let is_much = |kept_bytes: u64| kept_bytes > self.headroom().share() as u64 / SPILL_PARTS;
        // Even a view that keeps nothing delays the defragmenting. The simulator does not measure what views keep.
        let is_worthwhile = |kept_bytes: u64| {
            cfg!(madsim) || self.headroom().is_exhausted() || kept_bytes > self.data_bytes / WORTHWHILE_PARTS
        };
        self.until(|pressure, kept| is_much(kept) || pressure == Pressure::Critical && is_worthwhile(kept)).await;
    }

    /// Waits until there is some pressure, the keyspace has changed, and a condition holds.
    async fn until(&self, holds: impl Fn(Pressure, u64) -> bool) {
        let is_due = || {
            let pressure = self.pins.metrics.pressure_on_views();
            pressure > Pressure::Low && self.kept_bytes().is_some_and(|bytes| holds(pressure, bytes))
        };
        self.headroom().changed().until(is_due).await;
    }

    /// The most old data that the view keeps. `None` if its pin is not open.
    fn kept_bytes(&self) -> Option<u64> {
        let open = self.pins.open.lock();
        let at = open.iter().position(|pin| Arc::as_ptr(&pin.revocation) == self.revocation.as_ptr())?;
        Some(open[at..].iter().map(|pin| pin.bytes).sum::<u64>().min(open[at].size))
    }
}

impl Pins {
    pub(super) fn new(metrics: Arc<Metrics>) -> Arc<Self> {
        let charge = metrics.local.work_charge(Purpose::Views);
        Arc::new(Self { open: Mutex::default(), has_open: AtomicBool::new(false), charge, metrics })
    }

    /// The old data that views keep at most.
    pub(super) fn bytes(&self) -> u64 {
        self.charge.bytes() as u64
    }

    /// Whether a view of an earlier state exists.
    #[cfg(not(madsim))]
    pub(super) fn has_open(&self) -> bool {
        self.has_open.load(SeqCst)
    }

    /// Gives the keyspace a new pin.
    pub(super) fn attach(self: &Arc<Self>, keyspace: &mut Keyspace) {
        keyspace.set_pin(Arc::new(Pin { pins: self.clone(), revocation: Arc::default() }));
    }

    /// Call this under the lock of a change. `size` is that of the data before it. Returns whether any pin is open.
    #[inline]
    pub(super) fn renew(self: &Arc<Self>, keyspace: &mut Keyspace, size: u64) -> bool {
        if keyspace.pin().is_some_and(|pin| Arc::strong_count(pin) > 1) {
            self.open(keyspace, size);
        }
        self.has_open.load(SeqCst)
    }

    fn open(self: &Arc<Self>, keyspace: &mut Keyspace, size: u64) {
        if let Some(pin) = pin_of(keyspace) {
            // The margin covers the error in the size, and the buffers of the view's owner.
            let hold = Hold::at_most(size + size / 2 + self.metrics.local.work_limit() as u64);
            let mut open = self.open.lock();
            debug_assert!(
                !open.iter().any(|other| Arc::ptr_eq(&other.revocation, &pin.revocation)),
                "invariant: a pin is opened once, so that its last view ends its hold"
            );
            open.push(OpenPin { revocation: pin.revocation.clone(), size, bytes: 0, _hold: hold });
            self.has_open.store(true, SeqCst);
        }
        self.attach(keyspace);
    }

    fn close(&self, revocation: &Arc<Revocation>) {
        let mut open = self.open.lock();
        let Some(at) = open.iter().position(|pin| Arc::ptr_eq(&pin.revocation, revocation)) else { return };
        let closed = open.remove(at);
        if let Some(older) = open[..at].last_mut() {
            older.add(closed.bytes.cast_signed());
        }
        self.has_open.store(!open.is_empty(), SeqCst);
        self.charge.set(open.iter().map(|pin| pin.bytes as usize).sum());
    }

    /// Charges what a change has left to views, and revokes the oldest view if that is too much.
    pub(super) fn add(&self, bytes: i64) {
        let mut open = self.open.lock();
        let Some(newest) = open.last_mut() else { return };
        newest.add(bytes);
        self.charge.set(open.iter().map(|pin| pin.bytes as usize).sum());

        let limit = open.iter().map(|pin| pin.size).max().unwrap_or(0) + self.metrics.local.work_limit() as u64;
        // Removed values that wait to be freed look like pinned ones, so the allocator has to confirm the estimate.
        if revocable_bytes(&open) > limit
            && self.metrics.held_bytes() > limit
            && let Some(oldest) = open.iter().find(|pin| pin.is_revocable())
        {
            oldest.revocation.is_revoked.store(true, SeqCst);
            oldest.revocation.revoked.notify();
        }
    }
}

/// The bytes that would stay pinned if only the revocable views were left.
fn revocable_bytes(open: &[OpenPin]) -> u64 {
    let (mut all, mut of_newer) = (0, 0);
    for pin in open.iter().rev() {
        of_newer += pin.bytes;
        if pin.is_revocable() {
            all += std::mem::take(&mut of_newer).min(pin.size);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn old_data_stays_charged_until_the_oldest_view_of_it_is_dropped() {
        let (metrics, mut keyspace) = (Arc::new(Metrics::default()), Keyspace::new(1, [1, 2]));
        let (pins, charged) = (Pins::new(metrics.clone()), || metrics.local.work_bytes(Purpose::Views) / MB);
        pins.attach(&mut keyspace);
        let mut replace = |megabytes: u64| {
            let view = keyspace.view();
            assert!(pins.renew(&mut keyspace, 10 * MB));
            pins.add((megabytes * MB).cast_signed());
            view
        };
        let (first, second, third) = (replace(4), replace(50), replace(1));
        assert_eq!(charged(), 15, "no view keeps more than its data");

        let _owners = [&first, &third].map(until_revoked);
        assert_eq!(revocable_bytes(&pins.open.lock()), 11 * MB);
        let copy = first.for_readers();
        drop((first, second));
        assert_eq!(charged(), 11);
        drop((copy, third));
        assert!(charged() == 0 && !pins.renew(&mut keyspace, 10 * MB));
    }
}
