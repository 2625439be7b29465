//! Detects a site that was *rolled back*: its disks went back to an earlier state, so it lacks changes that another
//! site has seen there.
//!
//! Such a site would use its revisions again for other changes. So the sites exchange nothing until it has joined
//! again.

use quorate_keyspace::level;
use quorate_keyspace::sites::{Reply, Sites, Step};

use super::Sender;
use crate::error::{Error, Result};

impl Sender<'_> {
    /// Fails if the reply to a probe shows that either site was rolled back. `before` must be older than that reply.
    pub(super) async fn check_rollback(&self, reply: &Reply, before: &Sites) -> Result<()> {
        if self.find_rollback(reply, before).is_some() {
            // The peer may only have the changes of a newer leader of this shard.
            self.catch_up_with_leaders().await?;
        }
        match self.find_rollback(reply, before) {
            Some(id) => Err(self.mark_rolled_back(id).await),
            None => Ok(()),
        }
    }

    /// Returns the id of the site that has lost changes which the other one knows.
    fn find_rollback(&self, reply: &Reply, before: &Sites) -> Option<u16> {
        let marked = [self.peer.id, before.own()].into_iter().find(|id| before.is_rolled_back(*id));
        if marked.is_some() {
            return marked;
        }

        let Reply::Resume(progress) = reply else { return None };
        if progress.is_behind_acks(before, self.peer.id) {
            return Some(self.peer.id);
        }

        // A replica that has dropped its damaged state looks like one that went back.
        let engine = self.shard.engine();
        let has_lost_own_changes = engine.with(|view| {
            progress.is_beyond(view.layout().buckets, view.revision()) && !engine.integrity().is_damaged()
        });
        has_lost_own_changes.then_some(before.own())
    }

    /// Commits that a site was rolled back, because its rising revisions would soon hide that. Returns the error that
    /// ends the connection.
    pub(super) async fn mark_rolled_back(&self, id: u16) -> Error {
        let is_new = self.shard.engine().with(|view| view.sites().is_some_and(|sites| !sites.is_rolled_back(id)));
        if is_new
            && self.links.router.level() >= level::SITES_V2
            && let Err(error) = self.links.site_step(Step::RolledBack(id)).await
        {
            return error;
        }

        let name = self.sites.get(id).map_or("", |site| &site.name);
        Error::Fatal(format!(
            "the disks of the site {name} went back to an earlier state, so the sites exchange no changes. Remove \
             {name}, and let it leave and join again empty"
        ))
    }
}
