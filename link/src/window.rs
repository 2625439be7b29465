//! The pages of a [sender](crate::sender) that have no reply yet, and what it learns from their fate.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_keyspace::sites::{Bookmarks, PAGE_BYTES, Receipt};
use tokio::time::Instant;

use crate::peer::REPLY_TIMEOUT;

/// The minimum time between two rounds, and the maximum for a peer that merges slowly.
pub(crate) const PACE: Duration = Duration::from_millis(10);
const SLOWEST_PACE: Duration = Duration::from_millis(250);
/// No page is sent while this many bytes or pages have no reply.
const WINDOW_BYTES: usize = 16 << 20;
const WINDOW_PAGES: usize = 128;
/// Pages are not made smaller than this.
pub(crate) const SMALLEST_PAGE: usize = 64 << 10;
/// A network that carries fewer bytes per millisecond counts as down.
const SLOWEST_BYTES_PER_MS: usize = 64;

/// See the module's documentation.
pub(crate) struct Window {
    /// The size of each, when it was sent, and its receipt.
    pages: VecDeque<(usize, Instant, Receipt)>,
    bytes: usize,
    /// Since when the sender waits for the next reply.
    waits_since: Instant,
    /// The shortest time that a reply has taken.
    fastest: Duration,
    /// The time between two rounds. It grows while pages queue at the peer, so that more changes of a key coalesce.
    pub(crate) pace: Duration,
    /// The size at which rounds end their pages.
    pub(crate) page_bytes: usize,
    /// The peer has answered a page with its cursors. Invariant: no page follows before a probe, because it could
    /// complete a bucket.
    pub(crate) is_rejected: bool,
    /// It outlasts the connection.
    pub(crate) bookmarks: Bookmarks,
}

impl Window {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            pages: VecDeque::new(),
            bytes: 0,
            waits_since: now,
            fastest: Duration::MAX,
            pace: PACE,
            page_bytes: PAGE_BYTES,
            is_rejected: false,
            bookmarks: Bookmarks::default(),
        }
    }

    /// Prepares for another connection. The peer's limits for requests and for local memory are unknown here, so pages
    /// become smaller if a large one has failed.
    pub(crate) fn restart(&mut self) {
        let page_bytes = match self.largest() {
            bytes if bytes > SMALLEST_PAGE => (bytes.min(self.page_bytes) / 2).max(SMALLEST_PAGE),
            // The peer has accepted nothing, so it may be down.
            _ if self.fastest == Duration::MAX => self.page_bytes,
            _ => PAGE_BYTES,
        };

        let mut bookmarks = std::mem::take(&mut self.bookmarks);
        self.pages.iter().for_each(|(.., receipt)| bookmarks.postpone(receipt));
        *self = Self { page_bytes, bookmarks, ..Self::new(self.waits_since) };
    }

    /// The number of pages.
    pub(crate) fn len(&self) -> usize {
        self.pages.len()
    }

    /// The size of the largest page.
    pub(crate) fn largest(&self) -> usize {
        self.pages.iter().map(|(bytes, ..)| *bytes).max().unwrap_or(0)
    }

    /// How long the peer may take to read the next page, or to send the next reply.
    pub(crate) fn allowance(&self) -> Duration {
        REPLY_TIMEOUT + Duration::from_millis((self.largest() / SLOWEST_BYTES_PER_MS) as u64)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= WINDOW_BYTES || self.pages.len() >= WINDOW_PAGES
    }

    pub(crate) fn sent(&mut self, bytes: usize, receipt: Receipt, now: Instant) {
        if self.pages.is_empty() {
            self.waits_since = now;
        }
        self.pages.push_back((bytes, now, receipt));
        self.bytes += bytes;
    }

    /// Records a reply. Returns false if no page has waited for one.
    pub(crate) fn accepted(&mut self, now: Instant) -> bool {
        let Some((bytes, sent_at, receipt)) = self.pages.pop_front() else { return false };
        if !self.is_rejected {
            self.bookmarks.accept(receipt);
        }

        let took = now.saturating_duration_since(sent_at);
        (self.bytes, self.waits_since, self.fastest) = (self.bytes - bytes, now, self.fastest.min(took));
        self.pace = ((took - self.fastest) / 4).clamp(PACE, SLOWEST_PACE);
        true
    }

    /// The time until the peer counts as unreachable.
    pub(crate) fn patience(&self, now: Instant) -> Duration {
        let waited =
            if self.pages.is_empty() { Duration::ZERO } else { now.saturating_duration_since(self.waits_since) };
        self.allowance().saturating_sub(waited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_window_limits_bytes_and_pages() {
        let now = Instant::now();
        for (bytes, fitting) in [(PAGE_BYTES, 4), (100, WINDOW_PAGES), (60 << 20, 1)] {
            let mut window = Window::new(now);
            while !window.is_full() {
                window.sent(bytes, Receipt::default(), now);
            }
            assert_eq!(window.pages.len(), fitting);
            assert!(window.accepted(now) && !window.is_full());
        }
        assert!(!Window::new(now).accepted(now), "a reply without a request");
    }

    #[test]
    fn pages_shrink_while_large_ones_fail() {
        let now = Instant::now();
        let mut window = Window::new(now);
        for (failed, page_bytes) in [(PAGE_BYTES, 2 << 20), (0, 2 << 20), (9 << 20, 1 << 20), (70_000, SMALLEST_PAGE)] {
            window.sent(failed, Receipt::default(), now);
            window.restart();
            assert_eq!((window.page_bytes, window.bytes), (page_bytes, 0));
        }
        window.sent(100, Receipt::default(), now);
        window.accepted(now);
        window.restart();
        assert_eq!(window.page_bytes, PAGE_BYTES);
    }

    #[test]
    fn only_replies_extend_the_timeout() {
        let start = Instant::now();
        let (mut window, at) = (Window::new(start), |seconds: u64| start + Duration::from_secs(seconds));
        assert_eq!(window.patience(at(100)), REPLY_TIMEOUT);
        (100..110).for_each(|second| window.sent(SLOWEST_BYTES_PER_MS - 1, Receipt::default(), at(second)));
        assert_eq!(window.patience(at(110)), Duration::ZERO);
        window.accepted(at(110));
        assert_eq!(window.patience(at(110)), REPLY_TIMEOUT);
        window.sent(PAGE_BYTES, Receipt::default(), at(110));
        assert!(window.patience(at(110)) > 6 * REPLY_TIMEOUT, "a large page takes longer");
    }

    #[test]
    fn queueing_slows_the_rounds_and_distance_does_not() {
        let start = Instant::now();
        let mut window = Window::new(start);
        for (took, pace) in [(300, PACE), (310, PACE), (500, 50 * MS), (9000, SLOWEST_PACE), (300, PACE)] {
            window.sent(100, Receipt::default(), start);
            window.accepted(start + took * MS);
            assert_eq!(window.pace, pace, "after {took} ms");
        }
    }
}
