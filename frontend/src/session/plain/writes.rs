//! Commits a bundle of a pool's writes or scripts as one unit, and hands each connection its replies.
//!
//! Invariant: a bundle has either one pipeline of any length, or several pipelines of one command each.
//!
//! A connection goes back to its session only with commands that have certainly changed nothing. If the outcome of a
//! unit is unknown, each of its commands gets that error.

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::offload::LARGE_BYTES;
use quorate_common::resp::split_replies;
use quorate_keyspace::error::CmdError;
use quorate_raft::Pieces;
use quorate_shard::shard::executor::{CommandOutcome, CommitPolicy, Executor, UnitOutcome, WriteReplies};
use tokio::time::Instant;

use super::replies::Timing;
use super::{Bundle, Parsed, PoolServer, Received, calls_of, give_back_all};
use crate::connection::memory::Part;
use crate::dispatch::Admitted;
use crate::session::memory::running_bytes;
use crate::session::runs::unit_of;
use crate::session::samples::sample;
use crate::session::{CHARGED_BATCH_BYTES, FLUSH_BYTES};

impl PoolServer {
    /// Commits a bundle on a shard, and replies. It runs in a task of its own, so that the pool's rounds continue.
    pub(super) async fn write(self: Arc<Self>, shard: Arc<Executor>, bundle: Bundle) {
        let Bundle { mut pipelines, commands } = bundle;
        debug_assert!(
            match &pipelines[..] {
                [only] => only.commands == commands.len(),
                several => several.len() == commands.len() && several.iter().all(|received| received.commands == 1),
            },
            "invariant: a bundle has one pipeline of any length, or several of one command each"
        );

        let calls = calls_of(&commands);
        let Some(run) = self.admit(&calls) else { return give_back_all(pipelines) };

        // Some pipelines are examined for what would be slow with several shards (`samples.rs`). That needs those of
        // one client.
        sample(&self.shared, self.state.db, run.range(0..pipelines[0].commands));
        note_writes(&mut pipelines, &commands);

        let began = Instant::now();
        let unit = unit_of(self.state.proto, self.state.db, &self.state.admission(), run);
        let outcome = shard.commit_with(unit, CommitPolicy::Once).await;

        // End the charges of `note_writes`. The leader may have answered before this member has applied the unit, so
        // the clients' local reads wait for this revision. With several shards, they wait for all writes instead.
        let written = self.primary().acknowledged();
        for received in &mut pipelines {
            received.connection.client.charge(Part::Batch, 0);
            received.connection.history.written = written;
        }

        let WriteReplies { replies, deferred } = match outcome {
            UnitOutcome::Ran(written) => written,
            // Each session can wait, look up new routes or users, or send its deletion alone to a full disk, without
            // delaying the other clients.
            UnitOutcome::NotRun(_) => return give_back_all(pipelines),
            UnitOutcome::Failed(error) => {
                let errors = CmdError::from(error).to_reply().repeat(run.len());
                WriteReplies { replies: vec![errors.into()], deferred: 0 }
            }
        };

        // The sessions send deferred commands again. In a shared unit, each pipeline has one command, so as many
        // pipelines have replies as commands have run. A single longer pipeline goes back here only if none of its
        // commands has run. Otherwise `reply_in_pieces` sends its replies, and gives back its remaining commands.
        let run = run.range(0..run.len() - deferred);
        let answered_pipelines = run.len().min(pipelines.len());
        give_back_all(pipelines.drain(answered_pipelines..));

        if pipelines.len() > 1 {
            return self.reply_to_each(pipelines, run, replies, began).await;
        }
        if let Some(received) = pipelines.pop() {
            self.reply_in_pieces(received, run, &replies, Timing::since(began));
        }
    }

    /// Answers the pipelines of a shared unit, which have one command each.
    async fn reply_to_each(&self, pipelines: Vec<Received>, run: Admitted<'_>, replies: Pieces, began: Instant) {
        // Copying large replies would hold up the IO thread. If the other thread fails, there are no replies, and the
        // check below closes the connections.
        let replies = if replies.iter().map(Bytes::len).sum::<usize>() < LARGE_BYTES {
            separate(replies)
        } else {
            self.shared.long_reads.workers().blocking(|| separate(replies)).await.unwrap_or_default()
        };

        // No client may get the reply of another. The commands have run, so they cannot go back either.
        if replies.len() != pipelines.len() {
            for received in pipelines {
                received.connection.close();
            }
            return;
        }

        let timing = Timing::since(began);
        for (at, (received, reply)) in pipelines.into_iter().zip(replies).enumerate() {
            // A script that has failed may have written, so it is never repeated.
            let must_run_alone =
                CommandOutcome::of_write(&reply) == CommandOutcome::RunAlone && !run.first().entry.runs_script;
            if must_run_alone {
                received.give_back();
            } else {
                self.reply_in_pieces(received, run.range(at..at + 1), &[reply], timing);
            }
        }
    }
}

/// Notes for each session that its client has written, and charges large pipelines to their clients while the unit is
/// under way.
#[inline]
fn note_writes(pipelines: &mut [Received], commands: &[Parsed]) {
    let mut start = 0;
    for received in pipelines {
        let end = start + received.commands;
        received.connection.history.has_written = true;

        if received.input.len() >= CHARGED_BATCH_BYTES {
            let bytes = commands[start..end].iter().map(|command| running_bytes(&command.request)).sum();
            received.connection.client.charge(Part::Batch, bytes);
        }
        start = end;
    }
}

/// Splits the replies of a unit, one for each command.
fn separate(mut pieces: Pieces) -> Vec<Bytes> {
    let joined = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() };
    drop(pieces);

    // A long reply waits in its session for the client. It becomes a copy, so that a slow reader does not keep all
    // others in memory.
    let own = |reply: &[u8]| if reply.len() < FLUSH_BYTES { joined.slice_ref(reply) } else { reply.to_vec().into() };
    split_replies(&joined).map(own).collect()
}
