//! openraft's `watch` channel. Each entry changes about twenty of them, and polls far more.
//!
//! tokio's notifies eight lists at each change, and wakes its waiters in an order that no seed decides. This one has a
//! single list, and a receiver stays in it between two waits. So polling an unchanged value takes no lock.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use openraft_rt::watch::{RecvError, SendError, WatchReceiver, WatchSender};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// The bit of [`Shared::version`] that says that no sender is left.
const CLOSED: u64 = 1;
const CHANGE: u64 = 2;

pub struct Watch;

type Observer<T> = Box<dyn Fn(&T) + Send + Sync>;

struct Shared<T> {
    value: RwLock<T>,
    /// Invariant: a change counts while `value` is locked, and before the waiters are woken.
    version: AtomicU64,
    waiters: Mutex<Waiters>,
    observer: OnceLock<Observer<T>>,
    senders: AtomicUsize,
    receivers: AtomicUsize,
}

#[derive(Default)]
struct Waiters {
    list: Vec<Waiter>,
    last_id: u64,
}

struct Waiter {
    id: u64,
    seen: u64,
    waker: Waker,
}

impl<T> Shared<T> {
    /// Another thread may have registered for the new version already, and relies on staying in the list.
    fn wake_before(&self, version: u64) {
        while let Some(waker) = self.take_waiter(|waiter| waiter.seen < version) {
            waker.wake();
        }
    }

    #[inline]
    fn take_waiter(&self, is_wanted: impl Fn(&Waiter) -> bool) -> Option<Waker> {
        let list = &mut self.waiters.lock().list;
        Some(list.swap_remove(list.iter().position(is_wanted)?).waker)
    }
}

pub struct Sender<T>(Arc<Shared<T>>);

pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
    registered: Option<Registration>,
}

/// A receiver's entry in [`Waiters`]. It is there as long as the version stays.
struct Registration {
    id: u64,
    version: u64,
    /// The entry keeps this waker alive, so no other one has these addresses.
    waker: [usize; 2],
}

fn addresses(waker: &Waker) -> [usize; 2] {
    [waker.data().addr(), std::ptr::from_ref(waker.vtable()).addr()]
}

impl openraft_rt::Watch for Watch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            waiters: Mutex::default(),
            observer: OnceLock::new(),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
        });
        let receiver = Receiver::new(&shared, 0);
        (Sender(shared), receiver)
    }
}

impl<T: Send + Sync> WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|old| {
            *old = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        let version = self.0.version.fetch_add(CHANGE, SeqCst) + CHANGE;
        drop(value);
        if let Some(observer) = self.0.observer.get() {
            observer(&self.0.value.read());
        }
        self.0.wake_before(version);
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, SeqCst);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.version.fetch_or(CLOSED, SeqCst);
            self.0.wake_before(u64::MAX);
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.fetch_add(1, SeqCst);
        Self { shared: shared.clone(), seen, registered: None }
    }

    /// Lets the sender show each new value to `observer`, which costs less than waking a task. A channel keeps its
    /// first observer.
    pub(crate) fn observe(&self, observer: impl Fn(&T) + Send + Sync + 'static) {
        self.shared.observer.get_or_init(|| Box::new(observer));
    }

    #[inline]
    fn poll_changed(&mut self, cx: &Context<'_>) -> Poll<Result<(), RecvError>> {
        loop {
            let version = self.shared.version.load(SeqCst);
            if version & !CLOSED != self.seen {
                self.seen = version & !CLOSED;
                return Poll::Ready(Ok(()));
            }
            if version & CLOSED != 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            if self.registered.as_ref().is_some_and(|at| at.version == version && at.waker == addresses(cx.waker())) {
                return Poll::Pending;
            }
            self.register(cx.waker());
        }
    }

    fn unregister(&mut self) {
        // The sender removes the entries of earlier versions.
        if let Some(own) = self.registered.take().filter(|own| own.version == self.seen) {
            self.shared.take_waiter(|waiter| waiter.id == own.id);
        }
    }

    fn register(&mut self, waker: &Waker) {
        self.unregister();
        let mut waiters = self.shared.waiters.lock();
        waiters.last_id += 1;
        let id = waiters.last_id;
        waiters.list.push(Waiter { id, seen: self.seen, waker: waker.clone() });
        self.registered = Some(Registration { id, version: self.seen, waker: addresses(waker) });
    }
}

impl<T: Send + Sync> WatchReceiver<Watch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        poll_fn(|cx| self.poll_changed(cx))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version.load(SeqCst) & !CLOSED;
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, SeqCst);
        self.unregister();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft_rt::Watch as _;

    use super::*;

    #[test]
    fn receivers_that_go_leave_no_waker_behind() {
        let (sender, receiver) = Watch::channel(0);
        for _ in 0..3 {
            assert!(receiver.clone().changed().now_or_never().is_none());
        }
        assert!(sender.0.waiters.lock().list.is_empty());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_change_on_another_thread_is_missed() {
        let ((ping, mut pinged), (pong, mut ponged)) = (Watch::channel(0), Watch::channel(0));
        tokio::spawn(async move {
            while pinged.changed().await.is_ok() {
                pong.send(*pinged.borrow_watched()).unwrap();
            }
        });
        for number in 1..5000 {
            ping.send(number).unwrap();
            assert_eq!(ponged.wait_until_ge(&number).await, Ok(number));
        }
    }
}
