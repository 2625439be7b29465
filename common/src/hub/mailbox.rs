//! The mailbox of a client: notices that the server sends without a request.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use tokio::time::Instant;

use crate::config::BufferLimit;
use crate::memory::local::{Charge, LocalAccount, SMALL_BYTES};

/// Approximate memory of a notice in addition to its bytes.
const NOTICE_BYTES: usize = 128;
/// Approximate memory of each key of an invalidation, in addition to its bytes.
pub(super) const INVALIDATED_KEY_BYTES: usize = 16;
/// Maximum size of the waiting invalidations of a client. Above it, one that concerns all keys replaces them.
const INVALIDATION_BYTES: usize = 4 << 20;
/// The capacity that an empty queue keeps.
const KEPT_NOTICES: usize = 64;
/// A notice counts once for each receiver if that adds up to less. It saves an allocation.
const FANOUT_BYTES: usize = 4 << 10;
/// A session copies this much of a long message. It sends the rest from the memory that all subscribers share.
const HEAD_BYTES: usize = 512;

/// A message that the server sends without a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A message, encoded once for all its subscribers. See [`Notice::message`].
    Message(Bytes),
    /// Several such messages.
    Messages(Arc<[Bytes]>),
    /// Cached values of these keys are outdated. `None`: all cached values may be outdated.
    Invalidate {
        /// The keys.
        keys: Option<Arc<[Bytes]>>,
        /// Whether RESP2 clients also receive it, as a message on a channel.
        as_message: bool,
    },
    /// An encoded push. RESP3 only.
    Push(Bytes),
    /// A line of MONITOR.
    Command(Bytes),
    /// The client that receives this client's invalidations has disconnected. RESP3 only.
    RedirectBroken(u64),
}

impl Notice {
    /// A message: its kind, the pattern if it has one, the channel, and the payload.
    pub fn message(parts: &[&[u8]]) -> Self {
        Self::Message(encode_message(parts))
    }

    fn is_invalidation(&self) -> bool {
        matches!(self, Self::Invalidate { .. })
    }

    fn bytes(&self) -> usize {
        let content = match self {
            Self::Message(encoded) | Self::Push(encoded) => encoded.len(),
            Self::Messages(all) => return all.iter().map(|encoded| encoded.len() + NOTICE_BYTES).sum(),
            Self::Invalidate { keys, .. } => {
                keys.iter().flat_map(|keys| keys.iter()).map(|key| key.len() + INVALIDATED_KEY_BYTES).sum()
            }
            Self::Command(line) => line.len(),
            Self::RedirectBroken(_) => 0,
        };
        content + NOTICE_BYTES
    }

    /// Writes the notice as a push, or as an array in RESP2.
    pub fn write(&self, out: &mut ReplyBuf) {
        match self {
            Self::Message(encoded) => write_message(encoded, out),
            Self::Messages(all) => all.iter().for_each(|encoded| write_message(encoded, out)),
            Self::Invalidate { keys, as_message } => {
                match out.proto() {
                    Proto::Resp3 => {
                        out.push(2);
                        out.bulk(b"invalidate");
                    }
                    Proto::Resp2 if *as_message => {
                        out.push(3);
                        out.bulk(b"message");
                        out.bulk(b"__redis__:invalidate");
                    }
                    Proto::Resp2 => return,
                }
                match keys {
                    None => out.null(),
                    Some(keys) => {
                        out.array(keys.len());
                        keys.iter().for_each(|key| out.bulk(key));
                    }
                }
            }
            Self::Command(line) => [&b"+"[..], line, b"\r\n"].iter().for_each(|part| out.raw(part)),
            Self::RedirectBroken(client) if out.proto() == Proto::Resp3 => {
                out.push(2);
                out.bulk(b"tracking-redir-broken");
                out.int(client.cast_signed());
            }
            Self::Push(encoded) if out.proto() == Proto::Resp3 => out.raw(encoded),
            Self::Push(_) | Self::RedirectBroken(_) => {}
        }
    }
}

/// See [`Notice::message`].
pub(super) fn encode_message(parts: &[&[u8]]) -> Bytes {
    let mut out = ReplyBuf::new(Proto::Resp3);
    out.push(parts.len());
    parts.iter().for_each(|part| out.bulk(part));
    out.take()
}

fn write_message(encoded: &[u8], out: &mut ReplyBuf) {
    // Only the first byte depends on the protocol.
    out.raw(if out.proto() == Proto::Resp3 { b">" } else { b"*" });
    out.raw(&encoded[1..]);
}

/// Charges a notice for several mailboxes once, because they share its memory.
#[derive(Debug)]
pub(super) struct Fanout {
    /// The part of the notice's size that its mailboxes do not charge.
    bytes: usize,
    /// Whether the account exceeded its limit with this notice.
    is_overdrawn: bool,
    _charge: Charge,
}

impl Fanout {
    /// Returns `None` if each mailbox should charge the whole notice.
    pub(super) fn of(notice: &Notice, receivers: usize, account: &Arc<LocalAccount>) -> Option<Arc<Self>> {
        if receivers < 2 {
            return None;
        }
        let bytes = notice.bytes().saturating_sub(NOTICE_BYTES);
        (bytes.saturating_mul(receivers) >= FANOUT_BYTES).then(|| {
            let charge = account.message_charge(bytes);
            Arc::new(Self { bytes, is_overdrawn: account.is_overdrawn(), _charge: charge })
        })
    }
}

/// A notice in a mailbox.
#[derive(Debug)]
struct Posted {
    notice: Notice,
    fanout: Option<Arc<Fanout>>,
}

impl Posted {
    fn is_invalidation(&self) -> bool {
        self.notice.is_invalidation()
    }

    fn shared_bytes(&self) -> usize {
        self.fanout.as_ref().map_or(0, |fanout| fanout.bytes)
    }
}

/// Which notices a session takes from its mailbox in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Take {
    /// All notices.
    All,
    /// Notices up to the first invalidation. While a keyspace command runs, its reply may contain a value that is older
    /// than the invalidation. The client would keep that value in its cache.
    BeforeInvalidation,
    /// No notices.
    Nothing,
    /// Copies of the invalidations, each once. They also stay in the mailbox, so that they follow the reply.
    Copies,
}

#[derive(Debug, Default)]
struct Queue {
    notices: VecDeque<Posted>,
    /// Bytes of all notices, including those that are being sent.
    bytes: usize,
    /// Bytes of the notices that are being sent.
    taken: usize,
    /// The part of `bytes` that a [`Fanout`] charges for waiting notices.
    shared: usize,
    /// Keeps the long message that is being sent charged to the local account.
    sending: Option<Arc<Fanout>>,
    /// Bytes of the waiting invalidations.
    invalidations: usize,
    /// The number of notices at the front that [`Take::Copies`] has passed.
    copied: usize,
    /// When `bytes` rose above the soft limit.
    over_since: Option<Instant>,
    limit: BufferLimit,
}

impl Queue {
    /// The bytes that no [`Fanout`] charges.
    fn own_bytes(&self) -> usize {
        self.bytes - self.shared - self.sending.as_ref().map_or(0, |fanout| fanout.bytes)
    }

    /// Forgets the notices that were taken.
    fn end_sending(&mut self) {
        self.bytes -= std::mem::take(&mut self.taken);
        self.sending = None;
        if self.bytes as u64 <= self.limit.soft_bytes {
            self.over_since = None;
        }
    }

    fn push(&mut self, mut notice: Notice, fanout: Option<Arc<Fanout>>) {
        // Invalidations are dropped below without a look at `shared`.
        debug_assert!(!notice.is_invalidation() || fanout.is_none(), "invariant: an invalidation has no fanout");

        if let Notice::Invalidate { keys, .. } = &mut notice
            && self.invalidations > INVALIDATION_BYTES
        {
            *keys = None;
            self.notices.retain(|posted| !posted.is_invalidation());
            self.bytes -= std::mem::take(&mut self.invalidations);
            self.copied = 0;
        }
        let bytes = notice.bytes();
        self.bytes += bytes;
        self.invalidations += if notice.is_invalidation() { bytes } else { 0 };
        let posted = Posted { notice, fanout };
        self.shared += posted.shared_bytes();
        self.notices.push_back(posted);
    }

    /// Removes the next notice, which is sent now.
    fn pop(&mut self, take: Take) -> Option<Posted> {
        match take {
            Take::Nothing => return None,
            Take::BeforeInvalidation if self.notices.front()?.is_invalidation() => return None,
            Take::Copies => {
                let next = self.notices.range(self.copied..).position(Posted::is_invalidation)?;
                self.copied += next + 1;
                return Some(Posted { notice: self.notices[self.copied - 1].notice.clone(), fanout: None });
            }
            Take::All | Take::BeforeInvalidation => {}
        }
        let posted = self.notices.pop_front()?;
        self.copied = self.copied.saturating_sub(1);
        let bytes = posted.notice.bytes();
        self.taken += bytes;
        self.shared -= posted.shared_bytes();
        self.invalidations -= if posted.is_invalidation() { bytes } else { 0 };
        debug_assert!(
            !self.notices.is_empty() || (self.bytes == self.taken && self.shared == 0 && self.invalidations == 0),
            "invariant: an empty mailbox counts only the notices that are being sent ({self:?})"
        );
        Some(posted)
    }

    /// When the soft limit will close the mailbox, unless the client reads notices before.
    fn soft_end(&self) -> Option<Instant> {
        self.over_since.map(|since| since + Duration::from_secs(self.limit.soft_seconds))
    }
}

/// The mailbox of a client. Any thread may post; only the client's session takes notices and waits for them.
///
/// A client that does not read uses at most the limit in memory. Above it, the mailbox closes and the session ends.
#[derive(Debug, Default)]
pub struct Mailbox {
    queue: Mutex<Queue>,
    /// Follows the size of the queue, under its lock.
    charge: Charge,
    /// Incremented for each notice, and when the mailbox closes.
    arrivals: AtomicU64,
    closed: AtomicBool,
    /// The size of the waiting notices when the mailbox closed because the client read too slowly.
    overflow: AtomicU64,
    in_use: AtomicBool,
    on_arrival: AtomicWaker,
    on_close: AtomicWaker,
}

impl Mailbox {
    /// An empty mailbox whose notices count for this account.
    pub fn charging(account: &Arc<LocalAccount>) -> Self {
        Self { charge: account.connection_charge(), ..Self::default() }
    }

    /// Adds a notice, or closes the mailbox if that exceeds the limit.
    pub fn post(&self, notice: Notice, limit: BufferLimit) {
        self.post_shared(notice, None, limit);
    }

    /// Like [`Mailbox::post`], for messages that other mailboxes may get too. `fanout` then charges their bytes once
    /// for all.
    pub(super) fn post_shared(&self, notice: Notice, fanout: Option<Arc<Fanout>>, limit: BufferLimit) {
        let mut queue = self.queue.lock();
        if self.is_closed() {
            return;
        }
        queue.limit = limit;
        let is_overdrawn = queue.bytes > SMALL_BYTES && fanout.as_ref().is_some_and(|fanout| fanout.is_overdrawn);
        queue.push(notice, fanout);
        if limit.soft_bytes == 0 || queue.bytes as u64 <= limit.soft_bytes {
            queue.over_since = None;
        } else if queue.over_since.is_none() {
            queue.over_since = Some(Instant::now());
        }
        let too_many = limit.hard_bytes > 0 && queue.bytes as u64 > limit.hard_bytes;
        let fits = !too_many && !is_overdrawn && self.charge.set(queue.own_bytes());
        if !fits || queue.soft_end().is_some_and(|end| end <= Instant::now()) {
            return self.overflow(queue);
        }
        drop(queue);
        self.wake();
    }

    /// Drops the notices that a client in RESP2 gets only while it is subscribed.
    pub fn forget_messages(&self) {
        let mut queue = self.queue.lock();
        queue.notices.retain(|Posted { notice, .. }| {
            !matches!(notice, Notice::Message(_) | Notice::Messages(_) | Notice::Invalidate { as_message: true, .. })
        });
        queue.copied = 0;
        let bytes = |posted: &Posted| posted.notice.bytes();
        queue.bytes = queue.taken + queue.notices.iter().map(bytes).sum::<usize>();
        queue.invalidations = queue.notices.iter().filter(|posted| posted.is_invalidation()).map(bytes).sum();
        queue.shared = queue.notices.iter().map(Posted::shared_bytes).sum();
        self.charge.set(queue.own_bytes());
    }

    /// Makes the session look at its state.
    pub fn wake(&self) {
        self.arrivals.fetch_add(1, SeqCst);
        self.on_arrival.wake();
    }

    fn overflow(&self, queue: MutexGuard<'_, Queue>) {
        self.overflow.store(queue.bytes as u64, SeqCst);
        drop(queue);
        self.close();
    }

    /// Asks the session to end, and drops all notices.
    pub fn close(&self) {
        self.closed.store(true, SeqCst);
        let mut queue = self.queue.lock();
        *queue = Queue::default();
        self.charge.set(0);
        drop(queue);
        self.wake();
        self.on_close.wake();
    }

    /// Returns whether the session was asked to end.
    pub fn is_closed(&self) -> bool {
        self.closed.load(SeqCst)
    }

    /// Returns the size of the waiting notices if the mailbox closed because the client read too slowly.
    pub fn overflowed(&self) -> Option<u64> {
        Some(self.overflow.load(SeqCst)).filter(|bytes| *bytes > 0)
    }

    /// Marks the client as a listener. From now on, its session also sends notices while it waits for replies.
    pub fn open(&self) {
        self.in_use.store(true, SeqCst);
    }

    /// Returns whether the client has ever listened to a topic.
    pub fn in_use(&self) -> bool {
        self.in_use.load(SeqCst)
    }

    /// Returns the number of notices and their size, for CLIENT LIST.
    pub fn size(&self) -> (usize, u64) {
        let queue = self.queue.lock();
        (queue.notices.len(), queue.bytes as u64)
    }

    /// Its part of the local account, without the messages that it shares with other mailboxes.
    pub fn charged_bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Returns a counter of arrivals, for [`Mailbox::beyond`].
    pub fn arrivals(&self) -> u64 {
        self.arrivals.load(SeqCst)
    }

    /// Writes about `bytes` bytes of notices to `out`. The notices of the previous call count as sent now. Returns
    /// whether the mailbox is empty.
    pub fn take(&self, take: Take, bytes: usize, out: &mut ReplyBuf) -> bool {
        let (is_empty, rest) = self.take_with_rest(take, bytes, out);
        out.raw(&rest);
        is_empty
    }

    /// Takes notices into `out`, without copying all of a message that is longer than `bytes`. Returns whether the
    /// mailbox is empty. Also returns the rest of such a message, which must follow `out`.
    pub fn take_with_rest(&self, take: Take, bytes: usize, out: &mut ReplyBuf) -> (bool, Bytes) {
        let (mut queue, mut rest) = (self.queue.lock(), Bytes::new());
        queue.end_sending();
        while out.bytes().len() < bytes
            && let Some(Posted { notice, fanout }) = queue.pop(take)
        {
            if let Notice::Message(encoded) = &notice
                && encoded.len() > bytes.max(HEAD_BYTES)
            {
                write_message(&encoded[..HEAD_BYTES], out);
                rest = encoded.slice(HEAD_BYTES..);
                queue.sending = fanout;
                break;
            }
            notice.write(out);
        }
        self.charge.set(queue.own_bytes());
        if queue.notices.is_empty() {
            queue.notices.shrink_to(KEPT_NOTICES);
        }
        (queue.notices.is_empty(), rest)
    }

    /// The notices that were taken are sent.
    pub fn sent(&self) {
        let mut queue = self.queue.lock();
        queue.end_sending();
        self.charge.set(queue.own_bytes());
    }

    /// Closes the mailbox if it has exceeded the soft limit for too long. Returns when to check again.
    pub fn check_soft_limit(&self) -> Option<Instant> {
        if !self.in_use() {
            return None;
        }
        let (queue, now) = (self.queue.lock(), Instant::now());
        match queue.soft_end() {
            Some(end) if end <= now => {
                self.overflow(queue);
                None
            }
            Some(end) => Some(end),
            None => (queue.limit.soft_bytes > 0).then(|| now + Duration::from_secs(queue.limit.soft_seconds.max(1))),
        }
    }

    /// Returns when something has arrived since [`Mailbox::arrivals`] returned `seen`, or when the mailbox closes.
    pub async fn beyond(&self, seen: u64) {
        wait(&self.on_arrival, || self.arrivals() != seen).await;
    }

    /// Returns when the mailbox closes.
    pub async fn closed(&self) {
        wait(&self.on_close, || self.is_closed()).await;
    }
}

/// Waits for a condition whose change wakes `waker`. One task at a time can wait.
async fn wait(waker: &AtomicWaker, condition: impl Fn() -> bool) {
    poll_fn(|cx| {
        if condition() {
            return Poll::Ready(());
        }
        waker.register(cx.waker());
        // The condition may have changed before the waker was registered.
        if condition() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_for_many_counts_once_until_the_last_has_sent_it() {
        let (account, notice) = (Arc::<LocalAccount>::default(), Notice::message(&[&vec![b'x'; 100_000][..]]));
        let mailboxes: Vec<Mailbox> = (0..100).map(|_| Mailbox::charging(&account)).collect();
        let fanout = Fanout::of(&notice, mailboxes.len(), &account);
        for mailbox in &mailboxes {
            mailbox.post_shared(notice.clone(), fanout.clone(), BufferLimit::default());
        }
        drop(fanout);
        let mut whole = ReplyBuf::new(Proto::Resp2);
        notice.write(&mut whole);
        for mailbox in &mailboxes {
            let mut head = ReplyBuf::new(Proto::Resp2);
            let (is_empty, rest) = mailbox.take_with_rest(Take::All, 16 << 10, &mut head);
            assert!(is_empty && [head.bytes(), &rest[..]].concat() == whole.bytes());
            assert_eq!((account.message_bytes() / 1000, mailbox.charged_bytes()), (100, 0));
            mailbox.sent();
        }
        assert_eq!(account.message_bytes(), 0);
    }

    #[test]
    fn an_invalidation_is_copied_once_and_stays() {
        let mailbox = Mailbox::default();
        let invalidation = Notice::Invalidate { keys: None, as_message: false };
        let taken = |take| {
            let mut out = ReplyBuf::new(Proto::Resp3);
            mailbox.take(take, usize::MAX, &mut out);
            out.bytes().iter().filter(|byte| **byte == b'>').count()
        };
        for notice in [Notice::message(&[b"a"]), invalidation.clone(), Notice::message(&[b"b"])] {
            mailbox.post(notice, BufferLimit::default());
        }
        assert_eq!([Take::Nothing, Take::Copies, Take::BeforeInvalidation, Take::Copies].map(taken), [0, 1, 1, 0]);
        mailbox.post(invalidation, BufferLimit::default());
        assert_eq!([Take::Copies, Take::All, Take::Copies].map(taken), [1, 3, 0]);
        assert_eq!(mailbox.size(), (0, 0));
    }
}
