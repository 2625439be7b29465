//! Puts back the elements that were popped for clients that have disconnected. Their key may be in another shard by
//! then.

use std::sync::Arc;

use quorate_keyspace::commands::{lookup_full, named_keys};
use quorate_keyspace::undo_pop;
use quorate_raft::Backoff;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::router::Router;
use crate::shard::executor::{ExecError, Executor};

/// Undoes the pops of this shard whose replies no client has got. Runs until the shard closes.
pub(crate) async fn undo_pops(router: Router, shard: Arc<Executor>) {
    loop {
        let undelivered = shard.engine().calls().undelivered().await;

        // In reverse, because the first element that was popped must come first again.
        for call in undelivered.into_iter().rev() {
            #[cfg(madsim)]
            if mutants::on(Mutant::NothingGivenBack) {
                continue;
            }

            for (db, command) in undo_pop(&call.call, &call.reply) {
                // Clients can cause this line, so its rate is limited.
                if let Err(error) = put_back(&router, &shard, db, &command).await
                    && shard.engine().memory().client_lines.admits()
                {
                    tracing::warn!(%error, "elements popped for a client that has disconnected may be lost");
                }
            }
        }
    }
}

/// Runs a command that undoes a pop of `shard`, in the shard that owns its key now.
async fn put_back(router: &Router, shard: &Arc<Executor>, db: u16, command: &[&[u8]]) -> Result<(), ExecError> {
    let key = lookup_full(command).ok().and_then(|(row, _)| named_keys(row, command).first().copied());

    // No client waits, so this follows moves without a deadline.
    let mut backoff = Backoff::brief();
    loop {
        let owner = key.map_or_else(|| shard.clone(), |key| router.of_slot(router.colocation().slot_of(key)));
        match owner.push_back(db, command).await {
            Err(error) if error == ExecError::MOVED && !shard.group().is_removed() => backoff.pause().await,
            done => return done,
        }
    }
}
