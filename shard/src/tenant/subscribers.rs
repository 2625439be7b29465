//! Reports this member's subscriptions through the log, so that PUBLISH in a transaction or a script can count receivers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::env::Env;
use quorate_common::hub::{Hub, Topic};
use quorate_keyspace::entry::encode_subscribers_unit;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{SubscriberReport, TopicKind, View, level};
use quorate_raft::GroupId;
use tokio::time::{Instant, sleep, timeout};

use crate::executor::{Executor, Unit};

/// Minimum time between two reports, unless one is full.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// The interval of checks for reports that the group has dropped, or should drop.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Returns the revision after the report, or `None` if it may have had no effect.
async fn send(executor: &Executor, report: &SubscriberReport<'_>) -> Option<u64> {
    let reply = executor.write(Unit::of_member(encode_subscribers_unit(report))).await.ok()?.concat();
    u64::try_from(parse_int(reply.strip_prefix(b":")?.trim_ascii_end())?).ok()
}

/// The reports that the other shards of a tenant have got.
#[derive(Default)]
struct Copies {
    /// The id of the last one in each, and the revision after it.
    last: BTreeMap<GroupId, (u64, u64)>,
    repeated_at: Option<Instant>,
}

impl Copies {
    fn shards(home: &Executor) -> Vec<Arc<Executor>> {
        home.routes().iter().flat_map(|routes| routes.defined().into_iter().skip(1).cloned()).collect()
    }

    /// Whether to start again, because a shard is new or has lost the report with this id. A shard that is down delays the others
    /// only now and then.
    fn lack_reports(&mut self, home: &Executor, id: u64) -> bool {
        let lacks = |shard: &Arc<Executor>| {
            let (known, stored) = shard.engine().subscriber_report(home.group().member_id());
            self.last
                .get(&shard.group().id())
                .is_none_or(|(sent, revision)| *sent != id || known >= *revision && stored != id)
        };
        let is_due = id != 0
            && self.repeated_at.is_none_or(|at| at.elapsed() >= CHECK_EVERY)
            && Self::shards(home).iter().any(lacks);
        self.repeated_at = is_due.then(Instant::now).or(self.repeated_at);
        is_due
    }

    async fn send(&mut self, home: &Executor, report: &SubscriberReport<'_>) {
        let copy = async |shard: Arc<Executor>| {
            Some((shard.group().id(), (report.id, timeout(CHECK_EVERY / 4, send(&shard, report)).await.ok()??)))
        };
        self.last = join_all(Self::shards(home).into_iter().map(copy).collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect();
    }
}

/// Keeps the group's numbers for this member up to date, until the task is aborted.
pub async fn report_subscribers(executor: Arc<Executor>, hub: Arc<Hub>, env: Arc<dyn Env>) {
    let (engine, member) = (executor.engine(), executor.group().member_id());
    engine.progress().until(|| engine.is_informed() && engine.level() >= level::COUNTED_RECEIVERS).await;
    // The id of the last report and the revision after it. `None`: the group's numbers are unknown.
    let mut last = Some((0, 0));
    let mut copies = Copies::default();
    loop {
        let (known, stored) = engine.subscriber_report(member);
        last = last.filter(|(id, revision)| known < *revision || stored == *id);
        let changes = hub.take_changes(last.is_none() || copies.lack_reports(&executor, last.map_or(0, |(id, _)| id)));
        let follows = last.filter(|_| !changes.replaces).map_or(0, |(id, _)| id);
        if changes.counts.is_empty() && last.is_some_and(|(id, _)| id == follows) {
            hub.confirm_changes(&changes);
            if !changes.has_more {
                let _ = timeout(CHECK_EVERY, hub.subscriptions_changed()).await;
            }
            continue;
        }
        let counts = changes.counts.iter().map(|(topic, count)| match topic {
            Topic::Channel(name) => (TopicKind::Channel, &name[..], *count as u64),
            Topic::Pattern(name) => (TopicKind::Pattern, &name[..], *count as u64),
            Topic::ShardChannel(name) => (TopicKind::ShardChannel, &name[..], *count as u64),
        });
        let report = SubscriberReport { member, follows, id: env.random() | 1, counts: counts.collect() };
        let (revision, ()) = tokio::join!(send(&executor, &report), copies.send(&executor, &report));
        last = revision.map(|revision| (report.id, revision));
        if last.is_some() {
            hub.confirm_changes(&changes);
        }
        if last.is_none() || !changes.has_more {
            sleep(BATCH_TIME).await;
        }
    }
}

/// While this member leads, drops the numbers of members that have left or do not respond: they deliver no messages.
pub async fn drop_lost_subscribers(executor: Arc<Executor>) {
    let group = executor.group();
    loop {
        sleep(CHECK_EVERY).await;
        let reported = executor.engine().with(View::subscriber_members);
        if reported.is_empty() || !group.is_leader() {
            continue;
        }
        let members = executor.responding_members().await;
        for member in reported {
            if members.iter().all(|(id, _, responds)| *id != member || !responds) {
                // If it fails, the next check tries again.
                send(&executor, &SubscriberReport { member, follows: 0, id: 0, counts: Vec::new() }).await;
            }
        }
    }
}
