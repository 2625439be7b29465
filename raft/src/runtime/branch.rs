//! A task that waits for several things polls all of them whenever one wakes it. This lets it skip the others.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

/// One of the things that a task waits for.
#[derive(Default)]
pub(crate) struct Branch(Option<(Arc<Flag>, Waker)>);

struct Flag {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake_by_ref();
    }
}

impl Branch {
    /// Whether its last poll was pending, and it will wake this task when that changes.
    #[inline]
    pub(crate) fn is_asleep(&self, cx: &Context<'_>) -> bool {
        self.0.as_ref().is_some_and(|(flag, _)| !flag.is_woken.load(SeqCst) && flag.task.will_wake(cx.waker()))
    }

    /// Calls `poll`, unless this branch is asleep.
    #[inline]
    pub(crate) fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        if self.is_asleep(cx) {
            return Poll::Pending;
        }
        self.0.take_if(|(flag, _)| !flag.task.will_wake(cx.waker()));
        let (flag, waker) = self.0.get_or_insert_with(|| {
            let flag = Arc::new(Flag { is_woken: AtomicBool::new(false), task: cx.waker().clone() });
            (flag.clone(), flag.into())
        });
        flag.is_woken.store(false, SeqCst);
        let polled = poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            flag.is_woken.store(true, SeqCst);
        }
        polled
    }
}

/// Polls a future only after it has woken its task. For rare events that a busy task waits for.
pub(crate) fn rare<T>(event: impl Future<Output = T>) -> impl Future<Output = T> + Unpin {
    let (mut event, mut branch) = (Box::pin(event), Branch::default());
    poll_fn(move |cx| branch.poll(cx, |cx| event.as_mut().poll(cx)))
}
