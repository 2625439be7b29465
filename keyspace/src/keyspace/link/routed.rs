//! One shard's part of a link's commands ([`LinkStep::Routed`]).
//!
//! While the link follows, the lock runs the part as a *trial*, and rolls it back. If a command fails, the shard
//! refuses the lock, and the sender ends its batch before that command. So all shards stop at the same position, and
//! continue from there.

use super::PROGRESS;
use crate::base::buckets::Buckets;
use crate::base::error::{CmdError, Corrupt};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::{Link, LinkRoute, LinkStep};
use crate::state::scripts::cache::ScriptUse;

/// The refusal of a lock whose trial has failed.
pub(super) struct FailedTrial<'a> {
    /// The buckets of the lock's part.
    pub(super) buckets: Buckets,
    /// The offset of the command in the part.
    pub(super) at: usize,
    pub(super) why: &'a str,
}

impl<'a> FailedTrial<'a> {
    fn encode(&self) -> CmdError {
        CmdError::new(format!("TRIAL {} {} {}", self.buckets, self.at, self.why))
    }

    pub(super) fn decode(reply: &'a [u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(reply).ok()?.strip_prefix("-TRIAL ")?.trim_end().splitn(3, ' ');
        Some(Self { buckets: words.next()?.parse().ok()?, at: words.next()?.parse().ok()?, why: words.next()? })
    }
}

impl KeyspaceState {
    /// Whether a part continues the link's stream.
    pub(super) fn continues(&self, link: &Link, shard: usize, route: &LinkRoute) -> bool {
        link.positions.get(shard).is_some_and(|at| at.offset == route.from) && !self.has_partial_command()
    }

    /// The refusal if a command of this step would fail. Changes nothing.
    pub(in crate::keyspace) fn try_routed(
        &mut self,
        id: u64,
        version: u64,
        step: &LinkStep<'_>,
    ) -> Result<Option<CmdError>, Corrupt> {
        let LinkStep::Routed { shard, route, bytes } = step else { return Ok(None) };
        // Otherwise the part has no effect, or the sender finds that its routes are stale.
        let will_run = |link: &&Link| {
            (link.id, link.version) == (id, version)
                && self.continues(link, *shard, route)
                && route.buckets & !self.layout.buckets == 0
        };
        let link = self.link().filter(|link| route.needs_trial && !link.is_loading && !bytes.is_empty());
        let Some(link) = link.filter(will_run).cloned() else { return Ok(None) };
        let (scripts, script_us, ceiling) = (self.scripts.clone(), self.script_us, self.room.ceiling.take());
        self.keep_changes();
        let (after, _) = self.run_stream(Link { skips: false, ..link }, *shard, false, bytes)?;
        self.stop_keeping(false);
        if (self.scripts.changed_at(), self.scripts.len()) != (scripts.changed_at(), scripts.len()) {
            self.script_use = ScriptUse::of(&scripts)?;
        }
        (self.view.scripts, self.view.script_us, self.room.ceiling) = (scripts, script_us, ceiling);
        let at = (after.positions[*shard].offset - route.from) as usize;
        Ok((!after.error.is_empty()).then(|| FailedTrial { buckets: route.buckets, at, why: &after.error }.encode()))
    }

    pub(super) fn run_routed(
        &mut self,
        link: Link,
        shard: usize,
        route: &LinkRoute,
        bytes: &[u8],
    ) -> Result<Link, Corrupt> {
        // The sender omits the command to skip.
        let (failed_shard, skips) = (link.failed_shard, link.skips && !link.skips_next(shard));
        let (mut link, _) = self.run_stream(Link { skips: false, ..link }, shard, false, bytes)?;
        if link.error.is_empty() {
            (link.failed_shard, link.skips, link.positions[shard]) = (failed_shard, skips, route.to);
        } else {
            link.failed_shard = 0;
        }
        self.take_aside(PROGRESS);
        if route.progress > 0 {
            self.put_aside(PROGRESS, &route.progress.to_le_bytes());
        }
        Ok(link)
    }
}
