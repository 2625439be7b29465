//! Runs adjacent commands of a pipeline whose keys are in several shards, with one unit for each shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::resp::skip_reply;
use quorate_keyspace::entry::UnitKind;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{ALL_BUCKETS, ReplyBuf};

use super::batches::CommitRequest;
use super::commit::{Ended, LOST_REPLY};
use super::plan::{Part, Plan};
use super::{CrossShardReply, CrossShardRequest};
use crate::shard::executor::{ExecError, Permitted};
use crate::tenant::router::Routes;

impl Routes {
    /// Runs independent commands so that no client sees them out of order: writes within one transaction, and reads at
    /// one instant. Reads take one round instead if `is_strict` is false, and then only each key keeps its order. Needs
    /// [`Routes::level`] 5.
    ///
    /// Returns how many commands have run, counted from the first, and their replies. These are all writes or none.
    /// Reads end early if their replies are long, and do not run if their keys keep changing.
    ///
    /// # Errors
    /// Like [`Routes::run`].
    pub async fn run_pipeline<'a, P: Permitted<'a>>(
        &self,
        request: CrossShardRequest<'a, P>,
        is_strict: bool,
    ) -> Result<(usize, CrossShardReply), ExecError> {
        let mut joined = CrossShardReply { reply: Bytes::new(), revisions: Vec::new(), has_gathered: false };
        // A move may have separated the keys of a command.
        let Some(plan) = Plan::with_kind(self, &request, UnitKind::Batch).ok().filter(Plan::may_read).map(Arc::new)
        else {
            return Ok((0, joined));
        };
        let mut out = ReplyBuf::new(request.head.proto);
        let count = if let Some(mode) = request.read_mode {
            let read = if is_strict { plan.read(mode, ALL_BUCKETS).await? } else { Some(plan.read_once(mode).await?) };
            let Some(read) = read else { return Ok((0, joined)) };
            joined.revisions = plan.revisions(&read);
            let replies = read.iter().map(|result| &result.replies[..]);
            let mut rests: BTreeMap<_, _> = plan.parts.iter().map(Part::id).zip(replies).collect();
            // The other parts may have taken the memory.
            let has_memory = |reply: &&[u8]| CmdError::of_reply(reply) != Some(CmdError::NO_MEMORY_FOR_REPLY);
            plan.join_each(|group| next_reply(rests.get_mut(&group)?).filter(has_memory), &mut out)
        } else {
            let Ended::Committed(replies) =
                self.commit(CommitRequest { plan: plan.clone(), client: request.client }).await?
            else {
                return Ok((0, joined));
            };
            let replies = replies.iter().map(|replies| replies.as_deref().unwrap_or_default());
            let mut rests: BTreeMap<_, _> = plan.parts.iter().map(Part::id).zip(replies).collect();
            let unknown = CmdError::from(ExecError::unknown(LOST_REPLY)).to_reply();
            plan.join_each(|group| rests.get_mut(&group).and_then(next_reply).or(Some(&unknown[..])), &mut out)
        };
        joined.reply = out.take();
        Ok((count, joined))
    }
}

fn next_reply<'r>(replies: &mut &'r [u8]) -> Option<&'r [u8]> {
    replies.split_off(..skip_reply(replies)?)
}
