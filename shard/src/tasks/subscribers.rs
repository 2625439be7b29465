//! Reports this member's subscriptions through the log, so that PUBLISH in a transaction or a script can count receivers.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::env::Env;
use quorate_common::hub::{Hub, Topic};
use quorate_keyspace::entry::encode_subscribers_unit;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{SubscriberReport, TopicKind, View, level};
use tokio::time::{sleep, timeout};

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

/// Keeps the group's numbers for this member up to date, until the task is aborted.
pub async fn report_subscribers(executor: Arc<Executor>, hub: Arc<Hub>, env: Arc<dyn Env>) {
    let (engine, member) = (executor.engine(), executor.group().member_id());
    engine.progress().until(|| engine.is_informed() && engine.level() >= level::COUNTED_RECEIVERS).await;
    // The id of the last report and the revision after it. `None`: the group's numbers are unknown.
    let mut last = Some((0, 0));
    loop {
        let (known, stored) = engine.subscriber_report(member);
        last = last.filter(|(id, revision)| known < *revision || stored == *id);
        let changes = hub.take_changes(last.is_none());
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
        last = send(&executor, &report).await.map(|revision| (report.id, revision));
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
