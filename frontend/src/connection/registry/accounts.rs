//! Charges the memory of clients to their tenant, and closes the largest connections when a limit is reached.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_common::metrics::Metrics;

use super::{Client, ClientView, Clients};
use crate::connection::memory::Part;

/// A client's part of its tenant's local account. Clients are closed in descending order of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChargedBytes {
    /// Includes the messages that also wait for other clients.
    pub(crate) with_shared: usize,
    /// The bytes that closing this client alone frees.
    exclusive: usize,
}

impl Client {
    /// The bytes in its buffers, for `maxmemory-clients`. `None` after CLIENT NO-EVICT ON.
    fn buffer_bytes(&self) -> Option<u64> {
        let output = |view: &ClientView| view.output_bytes.saturating_sub(self.write_reply_bytes() as u64);
        let own = |view: &mut ClientView| view.input_bytes + view.transaction_bytes + output(view);
        Some(self.update(|view| (!view.no_evict).then(|| own(view)))? + self.mailbox.size().1)
    }

    pub(crate) fn charged_bytes(&self) -> ChargedBytes {
        let own = self.memory.bytes();
        let (_, mailbox_bytes) = self.mailbox.size();
        ChargedBytes { with_shared: own + mailbox_bytes as usize, exclusive: own + self.mailbox.charged_bytes() }
    }

    /// Records how much memory the connection needs for a purpose. Closes it if the tenant's local account cannot hold
    /// that.
    #[inline]
    pub(crate) fn charge(&self, part: Part, bytes: usize) {
        if !self.memory.set(part, bytes) {
            self.close_for_memory();
        }
    }

    /// Closes the connection, because its tenant or its member has no memory for it.
    #[cold]
    pub(crate) fn close_for_memory(&self) {
        if !self.is_killed() {
            self.has_overdrawn.store(true, Ordering::Relaxed);
            self.evict();
        }
    }

    /// Like [`Client::kill`], for lack of memory. The client still gets the replies to the writes that have begun, if
    /// it reads them.
    fn evict(&self) {
        self.is_evicted.store(true, Ordering::SeqCst);
        self.kill();
        // A blocking command then ends as it does when the member stops: with the element that it may have taken.
        self.dismiss();
    }

    /// Whether [`Client::evict`] has closed the connection.
    pub(crate) fn is_evicted(&self) -> bool {
        self.is_evicted.load(Ordering::SeqCst)
    }

    /// Like [`Client::charge`] for [`Part::Replies`], if they include replies to writes. These bytes close no
    /// connection.
    #[inline]
    pub(crate) fn charge_write_replies(&self, bytes: usize) {
        self.memory.write_replies.set(bytes);
    }

    /// The bytes of the last [`Client::charge_write_replies`].
    #[inline]
    pub(crate) fn write_reply_bytes(&self) -> usize {
        self.memory.write_replies.bytes()
    }

    /// Records that the connection holds no long replies of either kind.
    #[inline]
    pub(crate) fn release_replies(&self) {
        self.charge_write_replies(0);
        self.charge(Part::Replies, 0);
    }

    /// Records that the client is a replica or another site, so that its buffers evict no key. In tenants other than
    /// `default`, client buffers never evict keys, and stay within the tenant's local limit.
    pub(crate) fn count_as_replica(&self, metrics: &Metrics) {
        if !metrics.is_of_tenant() {
            self.memory.count_as_replica(&metrics.local);
        }
    }

    /// Frees its part of the account. A session that has moved to another tenant still refers to its first client.
    pub(crate) fn release_memory(&self) {
        self.memory.release();
    }

    /// Whether [`Client::close_for_memory`] has closed the connection.
    pub(crate) fn has_overdrawn(&self) -> bool {
        self.has_overdrawn.load(Ordering::Relaxed)
    }
}

impl Clients {
    /// Closes connections, the one with the largest buffers first, until the others take at most `limit` bytes. Returns
    /// their number.
    pub(crate) fn evict(&self, limit: u64) -> u64 {
        let open = self.list().into_iter().filter(|client| !client.is_killed());
        let mut sizes: Vec<(u64, Arc<Client>)> =
            open.filter_map(|client| Some((client.buffer_bytes()?, client))).collect();
        let mut total: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
        if total > limit {
            sizes.sort_by_key(|(bytes, _)| *bytes);
        }

        let mut closed = 0;
        while total > limit
            && let Some((bytes, client)) = sizes.pop()
        {
            client.evict();
            total -= bytes;
            closed += 1;
        }
        closed
    }

    /// Closes connections, the largest first, until the others fit into the local account. Returns their number.
    pub(crate) fn evict_for_account(&self) -> u64 {
        let Some(budget) = self.account.connection_budget() else { return 0 };
        let open = self.list().into_iter().filter(|client| !client.is_killed());
        let mut sizes: Vec<_> = open.map(|client| (client.charged_bytes(), client)).collect();
        sizes.sort_by_key(|(bytes, _)| *bytes);

        let mut total: usize = sizes.iter().map(|(bytes, _)| bytes.exclusive).sum();
        let mut closed = 0;
        // A message is freed when its last subscriber closes.
        while total + self.account.message_bytes() > budget
            && let Some((bytes, client)) = sizes.pop()
        {
            client.evict();
            total -= bytes.exclusive;
            closed += 1;
        }
        closed
    }
}
