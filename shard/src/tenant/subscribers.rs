//! Reports this member's subscriptions through the log, so that PUBLISH in a transaction or a script can count
//! receivers.
//!
//! A *report* has the numbers of subscribers that have changed. It has a random id, and names the report that it
//! *follows*, so a shard notices a gap. The id 0 stands for no report, and a report that follows it replaces all
//! earlier ones. Whenever this member doubts what a shard has, it starts again with such a report.
//!
//! The primary shard gets each report, and the other shards get copies, because a script may run in any of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::env::Env;
use quorate_common::hub::{Changes, Hub, Topic};
use quorate_keyspace::{SubscriberReport, TopicKind, level};
use quorate_raft::GroupId;
use tokio::time::{Instant, sleep, timeout};

use super::router::Router;
use crate::shard::executor::{Executor, Rounds};
use crate::shard::tasks::subscribers::{CHECK_EVERY, send};

/// Minimum time between two reports, unless one is full.
const BATCH_TIME: Duration = Duration::from_millis(50);

/// The id that stands for no report.
const NO_REPORT: u64 = 0;

/// A report that a shard has committed.
#[derive(Clone, Copy)]
struct Committed {
    id: u64,
    /// The shard's revision after it.
    revision: u64,
}

impl Committed {
    /// Whether the shard has dropped the report, as its leader does if this member seems to be gone.
    fn is_lost_in(self, shard: &Executor) -> bool {
        // An earlier state than that after the report says nothing about it.
        let (known_revision, stored_id) = shard.engine().subscriber_report(shard.group().member_id());
        known_revision >= self.revision && stored_id != self.id
    }
}

/// The reports that the other shards of a tenant have got.
#[derive(Default)]
struct Copies {
    /// The last report, in each shard that has committed it.
    last: BTreeMap<GroupId, Committed>,
    /// When the reports last started again because of one of these shards.
    repeated_at: Option<Instant>,
}

impl Copies {
    /// The shards that need copies: all that own buckets, but the primary one.
    fn shards(router: &Router) -> Vec<Arc<Executor>> {
        let Some(routes) = router.routes() else { return Vec::new() };
        routes.with_metadata().into_iter().skip(1).cloned().collect()
    }

    /// Whether any shard lacks the report with this id: it is new, has missed the report, or has lost it.
    fn lack(&self, router: &Router, id: u64) -> bool {
        let lacks = |shard: &Arc<Executor>| match self.last.get(&shard.group().id()) {
            Some(last) => last.id != id || last.is_lost_in(shard),
            None => true,
        };
        id != NO_REPORT && Self::shards(router).iter().any(lacks)
    }

    /// Whether to start again now, because a shard lacks the report with this id. That happens only at intervals, so a
    /// shard that is down does not keep delaying the others.
    fn take_repeat(&mut self, router: &Router, id: u64) -> bool {
        let may_repeat = self.repeated_at.is_none_or(|at| at.elapsed() >= CHECK_EVERY);
        let is_due = may_repeat && self.lack(router, id);
        if is_due {
            self.repeated_at = Some(Instant::now());
        }
        is_due
    }

    /// Sends a copy of a report to each shard, and records which have committed it in time.
    async fn send(&mut self, router: &Router, report: &SubscriberReport<'_>) {
        let send_copy = async |shard: Arc<Executor>| {
            let revision = timeout(CHECK_EVERY / 4, send(&shard, report)).await.ok()??;
            Some((shard.group().id(), Committed { id: report.id, revision }))
        };
        let committed = join_all(Self::shards(router).into_iter().map(send_copy).collect::<Vec<_>>()).await;
        self.last = committed.into_iter().flatten().collect();
    }
}

/// Keeps the group's numbers for this member up to date, until the task is aborted.
pub(crate) async fn report_subscribers(router: Router, hub: Arc<Hub>, env: Arc<dyn Env>) {
    let primary = router.primary();
    let engine = primary.engine();
    let member = primary.group().member_id();
    engine.progress().until(|| engine.is_informed() && engine.level() >= level::COUNTED_RECEIVERS).await;

    // The primary shard's last report; `None` if its numbers are unknown. A member without subscribers should send no
    // report, so it first assumes that the shard has none. One from before its restart disproves that.
    let mut last = Some(Committed { id: NO_REPORT, revision: 0 });
    let mut copies = Copies::default();
    let mut rounds = Rounds::new(primary, CHECK_EVERY);
    loop {
        last = last.filter(|last| !last.is_lost_in(primary));
        let starts_again = last.is_none_or(|last| copies.take_repeat(&router, last.id));
        let changes = hub.take_changes(starts_again);
        let follows = match last {
            Some(last) if !changes.replaces => last.id,
            _ => NO_REPORT,
        };

        // A report without numbers is only needed to remove those of earlier reports.
        let is_up_to_date = changes.counts.is_empty() && last.is_some_and(|last| last.id == follows);
        if is_up_to_date {
            hub.confirm_changes(&changes);
            if !changes.has_more {
                let has_subscribers = hub.totals() != [0; 3];
                tokio::select! {
                    biased;
                    () = hub.subscriptions_changed() => {}
                    () = rounds.next(has_subscribers || copies.lack(&router, follows)) => {}
                }
            }
            continue;
        }

        // The lowest bit keeps the id from being `NO_REPORT`.
        let report = SubscriberReport { member, follows, id: env.random() | 1, counts: counts_of(&changes) };
        let (revision, ()) = tokio::join!(send(primary, &report), copies.send(&router, &report));
        last = revision.map(|revision| Committed { id: report.id, revision });

        let has_succeeded = last.is_some();
        if has_succeeded {
            hub.confirm_changes(&changes);
        }
        if !has_succeeded || !changes.has_more {
            sleep(BATCH_TIME).await;
        }
    }
}

/// The numbers of subscribers in the form of a report.
fn counts_of(changes: &Changes) -> Vec<(TopicKind, &[u8], u64)> {
    let counts = changes.counts.iter().map(|(topic, count)| match topic {
        Topic::Channel(name) => (TopicKind::Channel, &name[..], *count as u64),
        Topic::Pattern(name) => (TopicKind::Pattern, &name[..], *count as u64),
        Topic::ShardChannel(name) => (TopicKind::ShardChannel, &name[..], *count as u64),
    });
    counts.collect()
}
