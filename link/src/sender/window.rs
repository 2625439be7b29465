//! The *window* of a sender: the pages that have no reply yet. It limits their number and size, and adapts the size of
//! pages and the pace of rounds to how the peer answers.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_keyspace::sites::{Bookmarks, PAGE_BYTES, Receipt};
use tokio::time::Instant;

use crate::peer::REPLY_TIMEOUT;

/// The minimum time between two rounds, and the maximum for a peer that merges slowly.
pub(crate) const FASTEST_PACE: Duration = Duration::from_millis(10);
const SLOWEST_PACE: Duration = Duration::from_millis(250);
/// No page is sent while this many bytes or pages have no reply.
const WINDOW_BYTES: usize = 16 << 20;
const WINDOW_PAGES: usize = 128;
/// Pages are not made smaller than this.
pub(crate) const SMALLEST_PAGE: usize = 64 << 10;
/// A network that carries fewer bytes per millisecond counts as down.
const SLOWEST_BYTES_PER_MS: usize = 64;

/// A page that has no reply yet.
struct SentPage {
    bytes: usize,
    sent_at: Instant,
    receipt: Receipt,
}

/// The window of one sender. It outlasts connections; see [`Window::restart`].
pub(crate) struct Window {
    /// The oldest page comes first.
    pages: VecDeque<SentPage>,
    /// The size of all these pages.
    bytes: usize,
    /// Since when the sender waits for the next reply.
    waits_since: Instant,
    /// The shortest time that a reply has taken on this connection, if any has arrived.
    fastest_reply: Option<Duration>,
    /// The time between two rounds. It grows while pages queue at the peer, so that more changes of a key coalesce.
    pub(crate) pace: Duration,
    /// The size at which rounds end their pages.
    pub(crate) page_bytes: usize,
    /// The peer has answered a page with its cursors, instead of merging it. Invariant: no page follows before a probe,
    /// because it could complete a bucket.
    pub(crate) is_rejected: bool,
    /// How far the peer has got within buckets of several pages.
    pub(crate) bookmarks: Bookmarks,
}

impl Window {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            pages: VecDeque::new(),
            bytes: 0,
            waits_since: now,
            fastest_reply: None,
            pace: FASTEST_PACE,
            page_bytes: PAGE_BYTES,
            is_rejected: false,
            bookmarks: Bookmarks::default(),
        }
    }

    /// Prepares for another connection. Only the bookmarks and the size of pages carry over.
    pub(crate) fn restart(&mut self) {
        let page_bytes = self.page_bytes_after_failure();
        let mut bookmarks = std::mem::take(&mut self.bookmarks);
        for lost in &self.pages {
            bookmarks.postpone(&lost.receipt);
        }
        *self = Self { page_bytes, bookmarks, ..Self::new(self.waits_since) };
    }

    /// Returns the size of pages for the next connection. The peer's limits for requests and for local memory are
    /// unknown here, so pages become smaller if a large one has failed.
    fn page_bytes_after_failure(&self) -> usize {
        let failed_bytes = self.largest_page_bytes();
        if failed_bytes > SMALLEST_PAGE {
            return (failed_bytes.min(self.page_bytes) / 2).max(SMALLEST_PAGE);
        }

        // A peer that has answered nothing may be down, which says nothing about its limits.
        let has_answered = self.fastest_reply.is_some();
        if has_answered { PAGE_BYTES } else { self.page_bytes }
    }

    pub(crate) fn unanswered_pages(&self) -> usize {
        self.pages.len()
    }

    fn largest_page_bytes(&self) -> usize {
        self.pages.iter().map(|page| page.bytes).max().unwrap_or(0)
    }

    /// Returns whether a page is far larger than intended, and than 1 MB. Only a single huge element causes that.
    pub(crate) fn has_oversized_page(&self) -> bool {
        self.largest_page_bytes() > (2 * self.page_bytes).max(1 << 20)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= WINDOW_BYTES || self.pages.len() >= WINDOW_PAGES
    }

    /// Records a page that is about to be sent.
    pub(crate) fn record_page(&mut self, bytes: usize, receipt: Receipt, now: Instant) {
        if self.pages.is_empty() {
            self.waits_since = now;
        }
        self.pages.push_back(SentPage { bytes, sent_at: now, receipt });
        self.bytes += bytes;
    }

    /// Records that the peer rejects the oldest page. Call it before [`Window::record_reply`].
    pub(crate) fn record_rejection(&mut self) {
        if let Some(page) = self.pages.front().filter(|_| !self.is_rejected) {
            self.bookmarks.reject(&page.receipt);
        }
        self.is_rejected = true;
    }

    /// Records the reply to the oldest page. Returns false if no page has waited for one.
    pub(crate) fn record_reply(&mut self, now: Instant) -> bool {
        let Some(page) = self.pages.pop_front() else { return false };
        self.bytes -= page.bytes;
        self.waits_since = now;
        if !self.is_rejected {
            self.bookmarks.accept(page.receipt);
        }

        // The fastest reply shows the distance to the peer. Any time beyond that was spent in a queue.
        let took = now.saturating_duration_since(page.sent_at);
        let fastest = self.fastest_reply.map_or(took, |fastest| fastest.min(took));
        self.fastest_reply = Some(fastest);
        self.pace = ((took - fastest) / 4).clamp(FASTEST_PACE, SLOWEST_PACE);
        true
    }

    /// Returns how long the peer may take to read the next page, or to send the next reply.
    pub(crate) fn timeout(&self) -> Duration {
        REPLY_TIMEOUT + Duration::from_millis((self.largest_page_bytes() / SLOWEST_BYTES_PER_MS) as u64)
    }

    /// Returns the time until the peer counts as unreachable.
    pub(crate) fn time_left(&self, now: Instant) -> Duration {
        let waited =
            if self.pages.is_empty() { Duration::ZERO } else { now.saturating_duration_since(self.waits_since) };
        self.timeout().saturating_sub(waited)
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
                window.record_page(bytes, Receipt::default(), now);
            }
            assert_eq!(window.pages.len(), fitting);
            assert!(window.record_reply(now) && !window.is_full());
        }
        assert!(!Window::new(now).record_reply(now), "a reply without a request");
    }

    #[test]
    fn pages_shrink_while_large_ones_fail() {
        let now = Instant::now();
        let mut window = Window::new(now);
        for (failed, page_bytes) in [(PAGE_BYTES, 2 << 20), (0, 2 << 20), (9 << 20, 1 << 20), (70_000, SMALLEST_PAGE)] {
            window.record_page(failed, Receipt::default(), now);
            window.restart();
            assert_eq!((window.page_bytes, window.bytes), (page_bytes, 0));
        }
        window.record_page(100, Receipt::default(), now);
        window.record_reply(now);
        window.restart();
        assert_eq!(window.page_bytes, PAGE_BYTES);
    }

    #[test]
    fn only_replies_extend_the_timeout() {
        let start = Instant::now();
        let (mut window, at) = (Window::new(start), |seconds: u64| start + Duration::from_secs(seconds));
        assert_eq!(window.time_left(at(100)), REPLY_TIMEOUT);
        (100..110).for_each(|second| window.record_page(SLOWEST_BYTES_PER_MS - 1, Receipt::default(), at(second)));
        assert_eq!(window.time_left(at(110)), Duration::ZERO);
        window.record_reply(at(110));
        assert_eq!(window.time_left(at(110)), REPLY_TIMEOUT);
        window.record_page(PAGE_BYTES, Receipt::default(), at(110));
        assert!(window.time_left(at(110)) > 6 * REPLY_TIMEOUT, "a large page takes longer");
    }

    #[test]
    fn queueing_slows_the_rounds_and_distance_does_not() {
        let start = Instant::now();
        let mut window = Window::new(start);
        for (took, pace) in
            [(300, FASTEST_PACE), (310, FASTEST_PACE), (500, 50 * MS), (9000, SLOWEST_PACE), (300, FASTEST_PACE)]
        {
            window.record_page(100, Receipt::default(), start);
            window.record_reply(start + took * MS);
            assert_eq!(window.pace, pace, "after {took} ms");
        }
    }
}
