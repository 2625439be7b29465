//! Sends replies to the client.

use std::io::Result;

use bytes::Bytes;
use quorate_common::hub::Take;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_raft::Pieces;

use super::{FLUSH_BYTES, KEEP_OUTPUT_BYTES, Session};
use crate::connection::memory::Part;
use crate::connection::state::ReplyMode;

impl Session {
    /// Sends the pending replies and returns when the client's socket has taken all of them. Clears the buffer after an
    /// error, so that closing the connection does not send again.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let sent = self.flush_with(Take::All).await;
        self.reply_room = None;
        sent
    }

    /// Like [`Session::flush`], if only the first `earlier_bytes` can be replies to writes. Those leave first, so that
    /// their protection (`write_replies.rs`) does not keep the replies to later reads in memory.
    pub(super) async fn flush_reads(&mut self, earlier_bytes: usize) -> Result<()> {
        if self.socket.owes_write_replies() {
            // Boxed, to keep the future of every session small.
            Box::pin(self.send_write_replies(earlier_bytes)).await?;
        }
        self.flush().await
    }

    /// Sends this many bytes of the output, or all if there are fewer, and keeps the rest.
    async fn send_write_replies(&mut self, bytes: usize) -> Result<()> {
        self.charge_output();
        let mut rest = self.out.take();
        let owed = rest.split_to(bytes.min(rest.len()));

        self.client.count_output(&self.shared.metrics, owed.len());
        self.socket.send(&owed, rest.len(), None).await?;
        self.socket.settle_write_replies();

        self.out.raw(&rest);
        Ok(())
    }

    /// Frees the buffer, which must be empty.
    pub(super) fn free_output(&mut self) {
        self.out = ReplyBuf::new(self.state.proto);
        self.client.charge(Part::Output, 0);
    }

    /// Charges the buffer, less the replies to writes that EXEC has put into it. Their room may have doubled as it
    /// grew.
    #[inline]
    pub(super) fn charge_output(&self) {
        let of_writes = 2 * self.client.write_reply_bytes();
        self.client.charge(Part::Output, self.out.capacity().saturating_sub(of_writes));
    }

    /// Like [`Session::flush`], but sends only the notices that `take` selects.
    async fn flush_with(&mut self, take: Take) -> Result<()> {
        let sent = self.flush_all(take).await;
        if sent.is_err() {
            self.out.clear();
        }
        sent
    }

    async fn flush_all(&mut self, take: Take) -> Result<()> {
        let bytes = self.out.bytes().len();
        self.charge_output();
        if bytes == 0 {
            return self.socket.send_notices(self.state.proto, take).await.map(drop);
        }
        // The pending output does not change while it is sent.
        let mut out = std::mem::replace(&mut self.out, ReplyBuf::muted());
        let sent = if bytes > KEEP_OUTPUT_BYTES {
            let sent = self.socket.send_large(bytes, [out.bytes()]).await;
            out = ReplyBuf::new(self.state.proto);
            self.client.charge(Part::Output, 0);
            sent
        } else {
            self.client.count_output(&self.shared.metrics, bytes);
            let sent = self.socket.send(out.bytes(), 0, None).await;
            out.clear();
            sent
        };
        self.out = out;
        sent?;
        self.socket.send_notices(self.state.proto, take).await.map(drop)
    }

    /// Returns how notices may be sent while a command runs: none leaves the mailbox unless all earlier replies are
    /// sent, which is not the case within the reply to EXEC.
    pub(super) fn may_notify(&self, take: Take) -> Option<(Proto, Take)> {
        let take = if self.out.bytes().is_empty() { take } else { Take::Nothing };
        self.client.mailbox.in_use().then_some((self.state.proto, take))
    }

    /// Sends complete replies. Does not copy long ones, because this would double their memory. A socket error closes
    /// the connection.
    pub(super) async fn answer(&mut self, replies: Pieces) {
        let replies = self.with_named_limit(replies);
        let bytes = replies.iter().map(Bytes::len).sum();
        // Replies that CLIENT REPLY suppresses must not be sent early.
        if bytes < FLUSH_BYTES || self.state.reply != ReplyMode::On {
            return self.out.raw_pieces(replies);
        }

        if self.socket.owes_write_replies() {
            self.client.charge_write_replies(bytes);
        } else {
            self.client.charge(Part::Replies, bytes);
        }

        // The replies may contain outdated values, so their invalidations must follow them.
        let sent = match self.flush_with(Take::BeforeInvalidation).await {
            Ok(()) => self.socket.send_large(bytes, replies).await,
            Err(error) => Err(error),
        };
        self.client.release_replies();
        self.state.closing |= sent.is_err();
    }
}
