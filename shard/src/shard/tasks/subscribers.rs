//! A shard's numbers of subscribers, by which PUBLISH in a transaction or a script counts its receivers.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::entry::encode_subscribers_unit;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{SubscriberReport, View};

use crate::shard::executor::{Executor, Rounds, Unit};

/// Minimum time between two checks for reports that the group has dropped, or should drop. While the group has reports,
/// its leader checks without an event, because a member's silence causes none.
pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Returns the revision after the report, or `None` if it may have had no effect.
pub(crate) async fn send(executor: &Executor, report: &SubscriberReport<'_>) -> Option<u64> {
    let reply = executor.commit(Unit::of_member(encode_subscribers_unit(report))).await.ok()?.concat();
    u64::try_from(parse_int(reply.strip_prefix(b":")?.trim_ascii_end())?).ok()
}

/// While this member leads, drops the numbers of members that have left or do not respond: they deliver no messages.
pub async fn drop_lost_subscribers(executor: Arc<Executor>) {
    let (mut rounds, mut has_reports) = (Rounds::new(&executor, CHECK_EVERY), false);
    loop {
        rounds.next(has_reports).await;
        let reported = executor.engine().with(View::subscriber_members);
        has_reports = !reported.is_empty() && executor.group().is_leader();
        if !has_reports {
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
