//! A write has taken effect when its reply exists, so no lack of memory may keep that reply from a client that reads
//! it.
//!
//! * A session notes that it *owes* such replies before it proposes a write, and until it has sent them.
//! * Meanwhile its long replies count in the local account, but close no connection (`output.rs`).
//! * If the connection is closed for its other memory, the session begins no further command, but still sends its
//!   replies (`socket.rs`), and waits for the result of a blocking pop (`blocking.rs`).
//! * Both exceptions end once the client has read nothing for a while.
//! * So the limits have to act before the proposal: while such replies fill the tenant's account, or their part of the
//!   member's memory, writes that return values wait or fail.

use quorate_common::metrics::waits::Cause;
use quorate_keyspace::error::CmdError;
use tokio::time::sleep;

use super::Session;
use super::gate::Check;
use super::runs::returns_value;
use crate::dispatch::Permit;

impl Session {
    /// Prepares the session for commands of which at least one may write. After an error, none of them may run.
    pub(super) async fn begin_writes<'c>(
        &mut self,
        mut calls: impl Iterator<Item = Permit<'c>>,
    ) -> Result<(), CmdError> {
        let may_be_long = |call: Permit<'c>| call.entry.runs_script || returns_value(&call);
        if self.gate().requires(Check::WriteReplies) && calls.any(may_be_long) {
            // Boxed, to keep the future of every session small.
            Box::pin(self.await_room_for_replies()).await?;
        }

        self.socket.owe_write_replies();
        Ok(())
    }

    /// Waits until other clients have read their replies, at most for `write-timeout`.
    async fn await_room_for_replies(&mut self) -> Result<(), CmdError> {
        let account = &self.shared.metrics.local;
        let _wait = self.shared.metrics.waits.begin(Cause::Memory);
        tokio::select! {
            biased;
            () = account.until_room_for_write_replies() => return Ok(()),
            () = self.client.dismissed() => {}
            () = self.client.killed() => {}
            () = sleep(self.shared.settings.write_timeout()) => {}
        }

        let limit = if account.room() == 0 { "the tenant's local-memory" } else { "their part of memory-limit" };
        Err(CmdError::new(format!(
            "OOM the replies that other clients are still reading fill {limit}; nothing was changed. Try again later, or \
             raise the limit"
        )))
    }
}
