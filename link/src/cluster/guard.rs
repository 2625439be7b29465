//! Keeps the moves in the stream of one master from reaching the link's copy.
//!
//! Most moves show in the commands themselves. MIGRATE does not: it appears as an ordinary deletion. So before the link
//! applies a deletion, the guard asks the master whether it has run MIGRATE.

use std::time::Duration;

use quorate_keyspace::base::resp::read_command;
use quorate_keyspace::commands::{lookup_full, named_keys};
use tokio::time::{Instant, sleep_until};

use super::mark::Mark;
use crate::address::Credentials;
use crate::connection::Connection;
use crate::description::SourceShard;
use crate::error::{Error, Result};
use crate::stream::Batch;

/// Minimum time between two requests that confirm that a master has migrated no keys. Each batch with deletions needs
/// such a confirmation, so this limits the load on the source.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

/// Checks the batches of one master's stream.
pub(crate) struct Guard<'a> {
    shard: &'a SourceShard,
    credentials: &'a Credentials,
    /// The cluster has no other shard.
    is_only_shard: bool,
    /// The last mark. The deletions up to its offset are confirmed not to be moves.
    mark: Mark,
    connection: Option<Connection>,
    /// The earliest time of the next request for a mark.
    next_request_at: Instant,
}

/// What the commands of a batch suggest about moves.
enum Evidence {
    /// No command can belong to a move.
    None,
    /// A command deletes a key, as MIGRATE would.
    Deletion,
    /// A command names a key of another shard, whose stream may change the same key.
    ForeignKey,
}

impl<'a> Guard<'a> {
    /// Returns the guard for one of `shard_count` shards.
    pub(super) fn new(shard: &'a SourceShard, shard_count: usize, mark: Mark, credentials: &'a Credentials) -> Self {
        let is_only_shard = shard_count == 1;
        Self { shard, credentials, is_only_shard, mark, connection: None, next_request_at: Instant::now() }
    }

    /// Returns whether the link must load all data again, instead of applying a batch that ends at this offset.
    ///
    /// # Errors
    /// If the master does not answer, or has other slots. The link must then connect again.
    pub(crate) async fn needs_load(&mut self, batch: &Batch, end_offset: u64) -> Result<bool> {
        // In the copy, a flush would also remove the keys of the other masters.
        let flushes_other_shards = batch.flushes && !self.is_only_shard;
        if batch.moves_slots || flushes_other_shards {
            return Ok(true);
        }

        match self.evidence_in(&batch.commands) {
            Evidence::None => Ok(false),
            Evidence::Deletion if end_offset <= self.mark.offset => Ok(false),
            Evidence::Deletion => self.has_migrated().await,
            Evidence::ForeignKey => Ok(true),
        }
    }

    fn evidence_in(&self, mut commands: &[u8]) -> Evidence {
        let mut evidence = Evidence::None;
        let mut args = Vec::new();
        while let Ok(size) = read_command(commands, &mut args) {
            commands = &commands[size..];
            if args.is_empty() {
                continue;
            }
            let Ok((command, _)) = lookup_full(&args) else { continue };

            if named_keys(command, &args).iter().any(|key| self.shard.slots.is_empty() || !self.shard.owns(key)) {
                return Evidence::ForeignKey;
            }
            if matches!(command.meta.name, "del" | "unlink") {
                evidence = Evidence::Deletion;
            }
        }
        evidence
    }

    /// Asks the master whether it has run MIGRATE since the last mark. If it has not, its answer becomes the mark.
    pub(super) async fn has_migrated(&mut self) -> Result<bool> {
        sleep_until(self.next_request_at).await;
        let is_reused = self.connection.is_some();
        let mark = match self.read_mark().await {
            // The master may have closed an idle connection.
            Err(_) if is_reused => self.read_mark().await?,
            read => read?,
        };

        if mark.migrations != self.mark.migrations {
            return Ok(true);
        }
        // Other slots without a migration may mean a failover, after which the link needs no full copy.
        if mark.slots != self.mark.slots {
            return Err(Error::Temporary(format!("{} serves other slots now", self.shard.address())));
        }

        self.mark = mark;
        self.next_request_at = Instant::now() + CONFIRM_EVERY;
        Ok(false)
    }

    /// Reads a mark. The connection is kept only if that succeeds.
    async fn read_mark(&mut self) -> Result<Mark> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.shard.address(), self.credentials).await?,
        };
        let mark = Mark::read(&mut connection, &self.shard.id).await?;
        self.connection = Some(connection);
        Ok(mark)
    }
}
