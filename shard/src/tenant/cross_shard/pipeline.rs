//! Runs adjacent commands of a pipeline whose keys are in several shards, with one unit for each shard.
//!
//! The commands are independent, so any first few of them may run without the rest. The session then runs the rest in
//! another way (`frontend/src/session/pipelines.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::memory::is_no_room_for_reply;
use quorate_common::resp::skip_reply;
use quorate_keyspace::entry::UnitKind;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{ALL_BUCKETS, Proto, ReplyBuf};

use super::batches::CommitRequest;
use super::commit::Ended;
use super::locked::LOST_REPLY;
use super::plan::{Part, Plan};
use super::read::{Instants, PartsRead};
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
        // A move may have separated the keys of a command, which then needs a transaction of its own.
        let plan = match Plan::with_kind(self, &request, UnitKind::Batch) {
            Ok(plan) if plan.may_read() => Arc::new(plan),
            _ => return Ok(nothing_has_run()),
        };

        let proto = request.head.proto;
        let Some(mode) = request.read_mode else {
            return match self.commit(CommitRequest { plan: plan.clone(), client: request.client }).await? {
                Ended::Committed(replies) => Ok(join_writes(&plan, &replies, proto)),
                Ended::Refused(_) => Ok(nothing_has_run()),
            };
        };

        let instants = if is_strict { Instants::One(ALL_BUCKETS) } else { Instants::Any };
        match plan.read(mode, instants).await? {
            Some(parts) => Ok(join_reads(&plan, parts, proto)),
            None => Ok(nothing_has_run()),
        }
    }
}

fn nothing_has_run() -> (usize, CrossShardReply) {
    (0, CrossShardReply { reply: Bytes::new(), revisions: Vec::new(), has_gathered: false })
}

/// Joins the replies to reads, up to the first one that a shard has not answered. Returns their number too.
fn join_reads(plan: &Plan, parts: PartsRead, proto: Proto) -> (usize, CrossShardReply) {
    let PartsRead { results, room } = parts;
    let replies = results.iter().map(|result| &result.replies[..]);
    let mut unjoined: BTreeMap<_, _> = plan.parts.iter().map(Part::id).zip(replies).collect();

    // The other parts may have taken the memory for a reply. That read may succeed alone, so it counts as not run.
    let has_memory = |reply: &&[u8]| !is_no_room_for_reply(reply);
    let mut out = ReplyBuf::new(proto);
    let count = plan.join_each(|group| take_reply(unjoined.get_mut(&group)?).filter(has_memory), &mut out);

    let reply = room.attach_to(out.take());
    (count, CrossShardReply { reply, revisions: plan.revisions(&results), has_gathered: false })
}

/// Joins the replies to committed writes, and returns their number too. A write whose reply is lost gets `-UNKNOWN`.
fn join_writes(plan: &Plan, replies: &[Result<Bytes, ExecError>], proto: Proto) -> (usize, CrossShardReply) {
    let replies = replies.iter().map(|replies| replies.as_deref().unwrap_or_default());
    let mut unjoined: BTreeMap<_, _> = plan.parts.iter().map(Part::id).zip(replies).collect();

    let unknown = CmdError::from(ExecError::unknown(LOST_REPLY)).to_reply();
    let mut out = ReplyBuf::new(proto);
    let count = plan.join_each(|group| unjoined.get_mut(&group).and_then(take_reply).or(Some(&unknown[..])), &mut out);

    (count, CrossShardReply { reply: out.take(), revisions: Vec::new(), has_gathered: false })
}

/// Removes the first of some replies, and returns it.
fn take_reply<'r>(replies: &mut &'r [u8]) -> Option<&'r [u8]> {
    replies.split_off(..skip_reply(replies)?)
}
