//! Reports this member's subscriptions through the log, so that PUBLISH in a transaction or a script can count
//! receivers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::env::Env;
use quorate_common::hub::{Hub, Topic};
use quorate_keyspace::{SubscriberReport, TopicKind, level};
use quorate_raft::GroupId;
use tokio::time::{Instant, sleep, timeout};

use super::router::Router;
use crate::shard::executor::{Executor, Rounds};
use crate::shard::tasks::subscribers::{CHECK_EVERY, send};

/// Minimum time between two reports, unless one is full.
const BATCH_TIME: Duration = Duration::from_millis(50);

/// The reports that the other shards of a tenant have got.
#[derive(Default)]
struct Copies {
    /// The id of the last one in each, and the revision after it.
    last: BTreeMap<GroupId, (u64, u64)>,
    repeated_at: Option<Instant>,
}

impl Copies {
    fn shards(router: &Router) -> Vec<Arc<Executor>> {
        router.routes().iter().flat_map(|routes| routes.with_metadata().into_iter().skip(1).cloned()).collect()
    }

    /// Whether a shard is new, or has lost the report with this id.
    fn lack(&self, router: &Router, id: u64) -> bool {
        let lacks = |shard: &Arc<Executor>| {
            let (known, stored) = shard.engine().subscriber_report(shard.group().member_id());
            self.last
                .get(&shard.group().id())
                .is_none_or(|(sent, revision)| *sent != id || known >= *revision && stored != id)
        };
        id != 0 && Self::shards(router).iter().any(lacks)
    }

    /// Whether to start again for that reason. A shard that is down delays the others only now and then.
    fn is_repeat_due(&mut self, router: &Router, id: u64) -> bool {
        let is_due = self.repeated_at.is_none_or(|at| at.elapsed() >= CHECK_EVERY) && self.lack(router, id);
        if is_due {
            self.repeated_at = Some(Instant::now());
        }
        is_due
    }

    async fn send(&mut self, router: &Router, report: &SubscriberReport<'_>) {
        let copy = async |shard: Arc<Executor>| {
            Some((shard.group().id(), (report.id, timeout(CHECK_EVERY / 4, send(&shard, report)).await.ok()??)))
        };
        self.last = join_all(Self::shards(router).into_iter().map(copy).collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect();
    }
}

/// Keeps the group's numbers for this member up to date, until the task is aborted.
pub(crate) async fn report_subscribers(router: Router, hub: Arc<Hub>, env: Arc<dyn Env>) {
    let executor = router.primary();
    let (engine, member) = (executor.engine(), executor.group().member_id());
    engine.progress().until(|| engine.is_informed() && engine.level() >= level::COUNTED_RECEIVERS).await;
    // The id of the last report and the revision after it. `None`: the group's numbers are unknown.
    let mut last = Some((0, 0));
    let (mut copies, mut rounds) = (Copies::default(), Rounds::new(executor, CHECK_EVERY));
    loop {
        let (known, stored) = engine.subscriber_report(member);
        last = last.filter(|(id, revision)| known < *revision || stored == *id);
        let changes = hub.take_changes(last.is_none() || copies.is_repeat_due(&router, last.map_or(0, |(id, _)| id)));
        let follows = last.filter(|_| !changes.replaces).map_or(0, |(id, _)| id);
        if changes.counts.is_empty() && last.is_some_and(|(id, _)| id == follows) {
            hub.confirm_changes(&changes);
            if !changes.has_more {
                tokio::select! {
                    biased;
                    () = hub.subscriptions_changed() => {}
                    () = rounds.next(hub.totals() != [0; 3] || copies.lack(&router, follows)) => {}
                }
            }
            continue;
        }
        let counts = changes.counts.iter().map(|(topic, count)| match topic {
            Topic::Channel(name) => (TopicKind::Channel, &name[..], *count as u64),
            Topic::Pattern(name) => (TopicKind::Pattern, &name[..], *count as u64),
            Topic::ShardChannel(name) => (TopicKind::ShardChannel, &name[..], *count as u64),
        });
        let report = SubscriberReport { member, follows, id: env.random() | 1, counts: counts.collect() };
        let (revision, ()) = tokio::join!(send(executor, &report), copies.send(&router, &report));
        last = revision.map(|revision| (report.id, revision));
        if last.is_some() {
            hub.confirm_changes(&changes);
        }
        if last.is_none() || !changes.has_more {
            sleep(BATCH_TIME).await;
        }
    }
}
