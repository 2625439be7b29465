//! Waiting for a condition without polling.

use tokio::sync::Notify;

/// Wakes the tasks that wait for a change of some state. (tokio's `watch` is not deterministic in the simulator.)
#[derive(Debug, Default)]
pub struct Signal(Notify);

impl Signal {
    /// Call this after the change.
    pub fn notify(&self) {
        self.0.notify_waiters();
    }

    /// Resolves at the first notification after this call, even if it is polled only later.
    pub fn next(&self) -> impl Future<Output = ()> {
        self.0.notified()
    }

    /// Waits until `look` finds something. It runs now, and after each notification.
    pub async fn find<T>(&self, mut look: impl FnMut() -> Option<T>) -> T {
        loop {
            let changed = self.next();
            if let Some(found) = look() {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until a condition holds.
    pub async fn until(&self, mut holds: impl FnMut() -> bool) {
        self.find(|| holds().then_some(())).await;
    }
}
