//! A channel with many senders and one receiver, for openraft and the transport.
//!
//! Nearly all of its users share the consensus thread, so its lock is hardly ever contended. That makes it several
//! times cheaper than tokio's lock-free list and semaphore.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use openraft_rt::{MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::{Mutex, MutexGuard};

/// An empty queue keeps room for at most this many messages.
pub(crate) const KEPT_MESSAGES: usize = 64;

pub struct Mpsc;

struct ChannelState<T> {
    messages: VecDeque<T>,
    limit: usize,
    receiver: Option<Waker>,
    /// The senders that wait for room.
    blocked: Vec<Waker>,
    /// The receiver or the last sender is gone.
    is_closed: bool,
}

/// Closes the channel when it is dropped. The receiver has one, and the senders share the other.
struct End<T>(Arc<Mutex<ChannelState<T>>>);

impl<T> Drop for End<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        let (receiver, blocked) = (state.receiver.take(), std::mem::take(&mut state.blocked));
        drop(state);
        blocked.into_iter().chain(receiver).for_each(Waker::wake);
    }
}

pub struct Sender<T>(Arc<End<T>>);

pub struct WeakSender<T>(Weak<End<T>>);

pub struct Receiver<T>(End<T>);

/// A channel for at most `limit` messages.
fn channel<T>(limit: usize) -> (Sender<T>, Receiver<T>) {
    let state =
        ChannelState { messages: VecDeque::new(), limit, receiver: None, blocked: Vec::new(), is_closed: false };
    let state = Arc::new(Mutex::new(state));
    (Sender(Arc::new(End(state.clone()))), Receiver(End(state)))
}

/// A channel whose senders limit their messages themselves.
pub(crate) fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    channel(usize::MAX)
}

#[inline]
fn deliver<T>(mut state: MutexGuard<'_, ChannelState<T>>, message: T) -> Result<(), SendError<T>> {
    if state.is_closed {
        return Err(SendError(message));
    }
    state.messages.push_back(message);
    if let Some(receiver) = state.receiver.take() {
        drop(state);
        receiver.wake();
    }
    Ok(())
}

impl<T> Sender<T> {
    /// Sends a message on an [`unbounded`] channel. Returns false if the receiver is gone.
    pub(crate) fn push(&self, message: T) -> bool {
        deliver(self.0.0.lock(), message).is_ok()
    }
}

impl<T> Receiver<T> {
    /// Takes the next message. If there is none, the next one wakes `waker`.
    #[inline]
    fn take(&mut self, waker: Option<&Waker>) -> Poll<Option<T>> {
        let mut state = self.0.0.lock();
        if state.messages.is_empty() {
            if state.is_closed {
                return Poll::Ready(None);
            }
            state.messages.shrink_to(KEPT_MESSAGES);
            if let Some(waker) = waker.filter(|new| !state.receiver.as_ref().is_some_and(|old| old.will_wake(new))) {
                state.receiver = Some(waker.clone());
            }
            return Poll::Pending;
        }
        let message = state.messages.pop_front();
        if !state.blocked.is_empty() {
            // All of them, because some may no longer wait.
            let blocked = std::mem::take(&mut state.blocked);
            drop(state);
            blocked.into_iter().for_each(Waker::wake);
        }
        Poll::Ready(message)
    }
}

impl<T> Drop for Receiver<T> {
    /// Callers may wait for answers to the remaining messages.
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.is_closed = true;
        let _unread = std::mem::take(&mut state.messages);
        drop(state);
    }
}

impl openraft_rt::Mpsc for Mpsc {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(limit: usize) -> (Sender<T>, Receiver<T>) {
        channel(limit)
    }

    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=usize::MAX
    }
}

impl<T: Send> MpscSender<Mpsc, T> for Sender<T> {
    #[inline]
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        poll_fn(move |cx: &mut Context<'_>| {
            let mut state = self.0.0.lock();
            if state.messages.len() < state.limit {
                return Poll::Ready(message.take().map_or(Ok(()), |message| deliver(state, message)));
            }
            if !state.blocked.iter().any(|other| other.will_wake(cx.waker())) {
                state.blocked.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::downgrade(&self.0))
    }
}

impl<T: Send> MpscWeakSender<Mpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        self.0.upgrade().map(Sender)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    #[inline]
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(|cx| self.take(Some(cx.waker())))
    }

    #[inline]
    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        match self.take(None) {
            Poll::Ready(message) => message.ok_or(TryRecvError::Disconnected),
            Poll::Pending => Err(TryRecvError::Empty),
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_receiver_that_goes_drops_its_messages_and_fails_blocked_senders() {
        let ((sender, receiver), message) = (channel(1), Arc::new(()));
        sender.send(message.clone()).now_or_never().unwrap().unwrap();
        let mut blocked = Box::pin(sender.send(Arc::new(())));
        assert!(blocked.as_mut().now_or_never().is_none());
        drop(receiver);
        assert_eq!(Arc::strong_count(&message), 1);
        assert!(blocked.now_or_never().unwrap().is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn senders_on_other_threads_lose_no_message_and_keep_their_order() {
        let (sender, mut receiver) = channel(2);
        for (id, sender) in std::iter::repeat_n(sender, 4).enumerate() {
            tokio::spawn(async move {
                for number in 0..2000 {
                    sender.send((id, number)).await.unwrap();
                }
            });
        }
        let mut next = [0; 4];
        while let Some((id, number)) = receiver.recv().await {
            assert_eq!(std::mem::replace(&mut next[id], number + 1), number);
        }
        assert_eq!(next, [2000; 4]);
    }
}
