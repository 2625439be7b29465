//! The local account: the memory that the clients of one tenant cause on this member.
//!
//! Everything that a client can make grow holds a [`Charge`]. If the tenant has a limit, these rules keep the account
//! below it:
//!
//! | account | what happens |
//! |---|---|
//! | above 3/4 of the limit | growth that can be rejected is rejected: long replies to reads, and subscriptions |
//! | above 7/8 | the largest connections are closed |
//! | above the limit | a large connection that grows is closed at once |
//!
//! The replies to writes are the exception, because their writes have taken effect. While their clients read them, they
//! close no connection. Instead, [further such writes wait](LocalAccount::is_full_of_write_replies).
//!
//! Logs, queues and tables that belong to no connection keep within a [share](Charge::share) of the limit.
//!
//! Only the clients of `default` count towards the member's `maxmemory`, so no other tenant's cause eviction or `-OOM`.
//!
//! The member's work for the tenant has separate accounts, one for each [`Purpose`].

mod work;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_raft::Signal;
use tokio::sync::Notify;

pub use self::work::Purpose;
use self::work::Work;
use super::headroom::Headroom;
use super::policy::{Limit, Need};
use super::queue::Turns;
use super::reservation::Reservation;

/// Charges are rounded down to a multiple of this, so that ordinary requests do not change the account.
pub const STEP_BYTES: usize = 512;
/// A holder of less is never the cause of a full account.
pub(crate) const SMALL_BYTES: usize = 256 << 10;
/// Each log may take one of this many parts of the limit.
const LOG_PARTS: usize = 32;
/// For [`Charge::share`], a tenant without a limit has the free headroom, and at least this many shares of it.
const HEADROOM_SHARES: usize = 4;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct LocalAccount {
    /// 0: none. Changes only under the lock.
    limit: AtomicUsize,
    used: Mutex<Used>,
    on_excess: Notify,
    /// Signals that the account may no longer be [full of replies to writes](Self::is_full_of_write_replies).
    on_room_for_replies: Signal,
    /// The account of `default`, unless this is that one.
    member: OnceLock<Arc<LocalAccount>>,
    /// A copy of [`Used::all`], which needs no lock.
    bytes: AtomicUsize,
    /// The part of those bytes that is in replies to writes. Changes only under the lock.
    write_replies: AtomicUsize,
    /// In the account of `default`: the sum of the other tenants' accounts.
    of_tenants: AtomicU64,
    work: Work,
    /// Created when a client first has to wait for memory.
    turns: OnceLock<Box<Turns>>,
    /// The account of `default` creates it, and the other tenants share it.
    headroom: OnceLock<Arc<Headroom>>,
}

#[derive(Debug, Default)]
struct Used {
    all: usize,
    /// The part that no connection holds.
    shared: usize,
    /// The part that several connections hold together.
    messages: usize,
}

/// What keeps the memory of a charge.
#[derive(Clone, Copy, Debug, Default)]
enum Holder {
    #[default]
    Connection,
    Subscribers,
    WriteReplies,
    Tenant,
    Work(Purpose),
}

impl LocalAccount {
    pub(crate) fn belong_to(&self, member: &Arc<Self>) {
        self.member.get_or_init(|| member.clone());
        self.headroom.get_or_init(|| member.headroom().clone());
    }

    /// Sets the limit; 0: the account only reports.
    pub(crate) fn set_limit(&self, limit: usize) {
        let used = self.used.lock();
        self.limit.store(limit, Relaxed);
        self.check_limit(&used);
        self.on_room_for_replies.notify();
    }

    /// The limit, if one is enforced.
    #[inline]
    pub fn limit(&self) -> Option<usize> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// In the account of `default`: the bytes of the other tenants' clients.
    pub(super) fn of_tenants(&self) -> u64 {
        self.of_tenants.load(Relaxed)
    }

    /// The bytes that are left for growth that can be rejected.
    pub fn room(&self) -> usize {
        self.limit().map_or(usize::MAX, |limit| (limit - limit / 4).saturating_sub(self.bytes()))
    }

    /// What the member's headroom leaves for such growth. Each tenant can have a share of it.
    pub fn room_in_headroom(&self) -> usize {
        let headroom = self.headroom();
        let free = usize::try_from(headroom.free_bytes()).unwrap_or(usize::MAX);
        free.max(headroom.share().saturating_sub(self.bytes()))
    }

    /// The bytes that both the account and the headroom have left.
    pub fn room_on_member(&self) -> usize {
        self.room().min(self.room_in_headroom())
    }

    /// The headroom that all tenants of the member share.
    #[inline]
    pub fn headroom(&self) -> &Arc<Headroom> {
        self.headroom.get_or_init(Arc::default)
    }

    /// Reserves memory of the member for a client. A crowd of one tenant does not delay the clients of another.
    #[doc(hidden)]
    pub async fn reserve_for_client(&self, need: Need, bytes: u64) -> Result<Reservation, Limit> {
        self.headroom().reserve_in_turn(self.turns.get_or_init(Box::default), need, bytes).await
    }

    /// Whether the member can allocate this many bytes for work that may fail, and stay clear of its `memory-limit`.
    pub fn has_headroom_for(&self, bytes: usize) -> bool {
        bytes as u64 <= self.headroom().free_bytes()
    }

    /// Whether replies to writes have helped to use up the [room](Self::room), or take more than the member allows. No
    /// write with a long reply may begin then.
    #[doc(hidden)]
    #[inline]
    pub fn is_full_of_write_replies(&self) -> bool {
        let bytes = self.write_replies.load(Relaxed);
        bytes > 0 && (self.room() == 0 || !self.headroom().may_keep(Need::WriteReplies, bytes))
    }

    /// Waits until the account is not [full of replies to writes](Self::is_full_of_write_replies).
    #[doc(hidden)]
    pub async fn until_room_for_write_replies(&self) {
        // Without the lock, the figures of two changes could mix and show a full account, whose end nothing would
        // signal.
        let has_room = || {
            let _used = self.used.lock();
            !self.is_full_of_write_replies()
        };
        self.on_room_for_replies.until(has_room).await;
    }

    /// The part of these bytes of the account for which connections may be closed.
    fn closable(&self, bytes: usize) -> usize {
        bytes.saturating_sub(self.write_replies.load(Relaxed))
    }

    /// If connections must be closed: the bytes that the remaining ones may hold.
    pub fn connection_budget(&self) -> Option<usize> {
        let limit = self.limit()?;
        let used = self.used.lock();
        let most = eviction_mark(limit);
        (self.closable(used.all) > most).then(|| most.saturating_sub(used.shared).max(limit / 4))
    }

    /// The bytes of the messages that wait for several connections. They count for the
    /// [budget](Self::connection_budget).
    pub fn message_bytes(&self) -> usize {
        self.used.lock().messages
    }

    /// Whether the account exceeds its limit, or the member's.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.limit().is_some_and(|limit| self.closable(self.bytes()) > limit) || self.exhausts_member()
    }

    /// Whether the member is about to reach its limit, and this account has more than its share.
    fn exhausts_member(&self) -> bool {
        self.headroom().is_exhausted() && self.bytes() > self.headroom().share()
    }

    /// Waits until connections may have to be closed.
    pub async fn exceeded(&self) {
        self.on_excess.notified().await;
    }

    /// An empty charge for memory that is freed when one connection closes.
    pub fn connection_charge(self: &Arc<Self>) -> Charge {
        self.charge(Holder::Connection)
    }

    /// An empty charge for the replies to writes, while their client reads them.
    #[doc(hidden)]
    pub fn write_reply_charge(self: &Arc<Self>) -> Charge {
        self.charge(Holder::WriteReplies)
    }

    /// The charge for messages that are freed when their last subscriber has read them, or closes.
    pub(crate) fn message_charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let charge = self.charge(Holder::Subscribers);
        charge.set(bytes.next_multiple_of(STEP_BYTES));
        charge
    }

    /// An empty charge for other memory.
    pub fn shared_charge(self: &Arc<Self>) -> Charge {
        self.charge(Holder::Tenant)
    }

    fn charge(self: &Arc<Self>, holder: Holder) -> Charge {
        Charge { account: Some(self.clone()), holder, bytes: AtomicUsize::new(0) }
    }

    /// Charges these pieces until all of them are dropped.
    pub fn charge_pieces(self: &Arc<Self>, pieces: &mut [Bytes]) {
        let bytes = pieces.iter().map(Bytes::len).sum();
        if bytes < 32 * STEP_BYTES {
            return;
        }
        let charge = self.shared_charge();
        charge.set(bytes);
        charge.attach_to(pieces);
    }

    fn publish(&self, used: &Used) {
        let before = self.bytes.swap(used.all, Relaxed);
        if let Some(member) = self.member.get() {
            member.of_tenants.fetch_add((used.all as u64).wrapping_sub(before as u64), Relaxed);
        }
        if used.all > before {
            self.check_limit(used);
        }
    }

    fn check_limit(&self, used: &Used) {
        if self.limit().is_some_and(|limit| self.closable(used.all) > eviction_mark(limit)) {
            self.on_excess.notify_one();
        }
    }
}

fn eviction_mark(limit: usize) -> usize {
    limit - limit / 8
}

/// A part of an account, until this is dropped. The default belongs to no account.
#[derive(Debug, Default)]
pub struct Charge {
    account: Option<Arc<LocalAccount>>,
    holder: Holder,
    bytes: AtomicUsize,
}

impl Charge {
    /// The bytes that are charged.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// One of this many parts of the account's limit. Without one, the member's headroom decides.
    pub fn share(&self, parts: usize) -> usize {
        let Some(account) = &self.account else { return usize::MAX };
        let of_headroom = || account.headroom().share().saturating_mul(HEADROOM_SHARES).max(account.room_in_headroom());
        account.limit().unwrap_or_else(of_headroom) / parts
    }

    /// Records the present size. Returns false if the holder is large, and has grown beyond the account's limit or the
    /// member's.
    #[inline]
    pub fn set(&self, bytes: usize) -> bool {
        let bytes = bytes - bytes % STEP_BYTES;
        bytes == self.bytes() || self.change(bytes)
    }

    /// Keeps the charge until all of these pieces are dropped.
    pub fn attach_to<'a>(self, pieces: impl IntoIterator<Item = &'a mut Bytes>) {
        let charge = Arc::new(self);
        for piece in pieces {
            *piece = Bytes::from_owner(ChargedBytes { bytes: std::mem::take(piece), _charge: charge.clone() });
        }
    }

    fn change(&self, bytes: usize) -> bool {
        let Some(account) = &self.account else { return true };
        #[cfg(madsim)]
        account.headroom().note_account(self.bytes() as u64, bytes as u64);

        if let Holder::Work(purpose) = self.holder {
            account.change_work(purpose, self.bytes.swap(bytes, Relaxed), bytes);
            return true;
        }

        let mut used = account.used.lock();
        let was_full_of_replies = account.is_full_of_write_replies();
        let before = self.bytes.swap(bytes, Relaxed);
        debug_assert!(before <= used.all, "invariant: an account includes each of its charges ({before} of {used:?})");
        used.all = used.all - before + bytes;
        match self.holder {
            Holder::Connection | Holder::Work(_) => {}
            Holder::Subscribers => used.messages = used.messages - before + bytes,
            Holder::WriteReplies => {
                account.write_replies.store(account.write_replies.load(Relaxed) - before + bytes, Relaxed);
            }
            Holder::Tenant => used.shared = used.shared - before + bytes,
        }
        debug_assert!(
            used.shared + used.messages + account.write_replies.load(Relaxed) <= used.all,
            "invariant: each byte of an account has one kind of holder ({used:?})"
        );
        account.publish(&used);

        // The member's free memory changes without a signal, so waiting writes also look after each reply that is read.
        let has_freed_replies = matches!(self.holder, Holder::WriteReplies) && bytes < before;
        if (was_full_of_replies || has_freed_replies) && !account.is_full_of_write_replies() {
            account.on_room_for_replies.notify();
        }

        let is_within_limits = || !account.is_overdrawn();
        bytes <= before.max(SMALL_BYTES) || is_within_limits()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Arc<Charge>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The entries of a log, the latest first. It drops the oldest ones to keep within its share of an account.
#[derive(Debug)]
pub(crate) struct ChargedLog<T> {
    entries: VecDeque<(T, usize)>,
    bytes: usize,
    charge: Charge,
}

impl<T> Default for ChargedLog<T> {
    fn default() -> Self {
        Self { entries: VecDeque::new(), bytes: 0, charge: Charge::default() }
    }
}

impl<T> ChargedLog<T> {
    /// Charges this account from now on, unless the log has one.
    pub(crate) fn charge_to(&mut self, account: &Arc<LocalAccount>) {
        if self.charge.account.is_none() {
            self.charge = account.shared_charge();
        }
    }

    /// Adds an entry that has allocated this many bytes, and keeps at most `max_len` entries.
    pub(crate) fn push(&mut self, entry: T, bytes: usize, max_len: usize) {
        // The queue may have twice the capacity that it uses.
        let bytes = bytes + 2 * size_of::<T>();
        self.entries.push_front((entry, bytes));
        self.bytes += bytes;
        self.truncate(max_len);
    }

    pub(crate) fn truncate(&mut self, max_len: usize) {
        let max_bytes = self.charge.share(LOG_PARTS);
        while (self.entries.len() > max_len || self.bytes > max_bytes)
            && let Some((_, bytes)) = self.entries.pop_back()
        {
            self.bytes -= bytes;
        }
        debug_assert!(!self.entries.is_empty() || self.bytes == 0, "invariant: an empty log counts no bytes");

        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to(2 * self.entries.len());
        }
        self.charge.set(self.bytes);
    }

    /// Removes an entry. The next [`ChargedLog::push`] updates the account.
    pub(crate) fn remove(&mut self, at: usize) -> Option<T> {
        let (entry, bytes) = self.entries.remove(at)?;
        self.bytes -= bytes;
        Some(entry)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &T> {
        self.entries.iter().map(|(entry, _)| entry)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const MB: usize = 1 << 20;

    fn accounts() -> (Arc<LocalAccount>, Arc<LocalAccount>) {
        let (member, tenant) = (Arc::default(), Arc::<LocalAccount>::default());
        tenant.belong_to(&member);
        (member, tenant)
    }

    #[test]
    fn the_member_knows_the_bytes_of_a_tenant_with_or_without_a_limit() {
        let (member, tenant) = accounts();
        let charge = tenant.connection_charge();
        assert!(charge.set(100 * MB));
        assert_eq!((tenant.bytes(), tenant.connection_budget()), (100 * MB, None));
        assert_eq!((member.bytes(), member.of_tenants()), (0, 100 * MB as u64));
        tenant.set_limit(8 * MB);
        assert_eq!((member.of_tenants(), tenant.connection_budget()), (100 * MB as u64, Some(7 * MB)));
        drop(charge);
        assert_eq!((tenant.bytes(), member.of_tenants()), (0, 0));
    }

    #[test]
    fn growth_is_first_rejected_then_evicts_and_then_ends_its_holder() {
        let (_, tenant) = accounts();
        tenant.set_limit(8 * MB);
        let (large, small, mut pieces) =
            (tenant.connection_charge(), tenant.connection_charge(), [Bytes::from(vec![0; 2 * MB])]);
        tenant.charge_pieces(&mut pieces);
        assert!(large.set(5 * MB));
        assert_eq!((tenant.room(), tenant.connection_budget()), (0, None));
        assert!(large.set(6 * MB));
        assert_eq!(tenant.connection_budget(), Some(5 * MB));
        assert!(!large.set(8 * MB) && small.set(SMALL_BYTES) && large.set(7 * MB));
        drop((large, small));
        assert_eq!(tenant.room(), 4 * MB);
        drop(pieces);
        assert_eq!(tenant.room(), 6 * MB);
    }

    #[test]
    fn a_write_that_waits_for_room_continues_once_any_holder_shrinks_or_the_limit_rises() {
        let reliefs: [fn(&LocalAccount, &Charge, &Charge); 3] = [
            |_, replies, _| assert!(replies.set(0)),
            |_, _, other| assert!(other.set(0)),
            |tenant, _, _| tenant.set_limit(16 * MB),
        ];
        for relieve in reliefs {
            let (_, tenant) = accounts();
            tenant.set_limit(8 * MB);
            let replies = tenant.write_reply_charge();
            let other = tenant.connection_charge();
            assert!(replies.set(4 * MB) && other.set(3 * MB));

            // The future looks at the account again only after a signal.
            let mut room = pin!(tenant.until_room_for_write_replies());
            let mut context = Context::from_waker(Waker::noop());
            assert!(room.as_mut().poll(&mut context).is_pending());
            relieve(&tenant, &replies, &other);
            assert!(room.as_mut().poll(&mut context).is_ready());
        }
    }

    #[test]
    fn a_log_drops_its_oldest_entries_beyond_its_share() {
        let ((_, tenant), mut log) = (accounts(), ChargedLog::default());
        tenant.set_limit(LOG_PARTS * 3 * MB);
        log.charge_to(&tenant);
        (0..10_u8).for_each(|entry| log.push(entry, MB, usize::MAX));
        assert_eq!((log.iter().copied().collect::<Vec<_>>(), tenant.bytes()), (vec![9, 8], 2 * MB));
        log.truncate(0);
        assert_eq!(tenant.bytes(), 0);
    }
}
