//! Announces changes of the group to clients: Sentinel's events, and maintenance notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use quorate_common::hub::Notice;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_raft::Backoff;
use quorate_shard::shard::roster::{Listed, Presence};
use quorate_shard::tenant::{Tenant, node_id};
use tokio::time::timeout;

use crate::connection::registry::{Client, Maintenance};
use crate::context::Shared;
use crate::sentinel::{Topology, is_reachable, services};

/// How often a closed Sentinel port looks for the rare changes that have no signal: other voters, or a new tenant with
/// a port.
const UNSIGNALLED_CHANGES: Duration = Duration::from_secs(1);
/// The time for which FAILING_OVER asks clients to relax their timeouts, unless FAILED_OVER comes first.
const TRANSFER_SECONDS: i64 = 10;

/// Whether the Sentinel port can name the master of any service, at the latest after an election.
pub fn has_masters(sentinel: &Shared) -> bool {
    is_reachable(sentinel.accounts()) || services(sentinel).any(|tenant| is_reachable(&tenant))
}

/// Waits until [`has_masters`] holds.
pub async fn until_has_masters(sentinel: &Shared) {
    loop {
        // The signals are taken before the check, so that no change in between is missed. `default` is always a
        // service, so there is at least one.
        let tenants: Vec<_> = services(sentinel).collect();
        let mut changes = Vec::new();
        for tenant in &tenants {
            changes.push(Box::pin(tenant.became_ready().next()));
            if let Some(router) = tenant.router() {
                let group = router.primary().group();
                changes.push(Box::pin(group.leadership().next()));
                changes.push(Box::pin(group.connected().next()));
            }
        }

        if has_masters(sentinel) {
            return;
        }
        let _ = timeout(UNSIGNALLED_CHANGES, select_all(changes)).await;
    }
}

/// Makes the subscribers of the Sentinel port look for another member.
pub fn dismiss_subscribers(sentinel: &Shared) {
    sentinel.clients.list().iter().filter(|client| client.listens()).for_each(|client| client.kill());
}

/// Publishes the events of the Sentinel port. Call it once the group is open.
pub async fn sentinel_events(sentinel: Arc<Shared>) {
    let default = sentinel.accounts().clone();
    service_events(sentinel, default).await;
}

/// Publishes the events about one tenant's master and replicas on the Sentinel port.
pub async fn service_events(sentinel: Arc<Shared>, tenant: Arc<Tenant>) {
    let tenant = &tenant;
    let Some(group) = tenant.router().map(|router| router.primary().group()) else { return };
    let mut known: Option<Topology> = None;
    let mut backoff = Backoff::patient();
    loop {
        let changed = tenant.roster.next_change(group);
        let mut now = Topology::of(tenant, group.status().await);
        let is_same = |(now, known): (&Topology, &Topology)| {
            now.master.status.id == known.master.status.id && now.master.presence != Presence::Down
        };
        let mut events = Vec::new();
        // The first look announces nothing, and need not wake a tenant.
        let is_first = known.is_none() && tenant.may_sleep();
        if !is_first && !now.as_ref().zip(known.as_ref()).is_some_and(is_same) {
            // Clients must not hear of a leader before it can serve them.
            now = Topology::confirmed(tenant).await.ok();
        }
        match (&mut known, now) {
            (Some(known), Some(mut now)) => {
                // It has just answered, even if only through another member.
                now.master.presence = Presence::Serving;
                if known.master.presence == Presence::Down && known.master.status.id == now.master.status.id {
                    events.push(now.master_is_back());
                }
                events.extend(now.events_since(known, |id| node_id(&tenant.facts().group, id)));
                *known = now;
            }
            (Some(known), None) if known.master.presence != Presence::Down => {
                known.master.presence = Presence::Down;
                events.push(known.master_is_down());
            }
            (Some(_), None) => {}
            (None, now) => known = now,
        }
        sentinel.hub.deliver(&events).await;
        if known.as_ref().is_some_and(|known| known.master.presence != Presence::Down) {
            backoff.reset();
            changed.await;
        } else {
            // A leader may become able to confirm its leadership without any change that this member sees.
            let _ = timeout(backoff.next_pause(), changed).await;
        }
    }
}

/// Pushes FAILING_OVER and FAILED_OVER around each transfer of leadership. Call it once the group is open.
pub async fn transfers(shared: Arc<Shared>) {
    let Some(group) = shared.router().map(|router| router.primary().group()) else { return };
    // For each member, the number of transfers that it has begun.
    let (mut begun, mut open) = (BTreeMap::new(), None);
    loop {
        let changed = shared.roster.next_change(group);
        let members = shared.members(&group.status().await);
        let now: BTreeMap<_, _> = members.iter().map(|m| (m.status.id, m.profile.transfers.div_ceil(2))).collect();
        // A short transfer may be over before this task looks.
        if open.is_none() && now.iter().any(|(id, now)| begun.get(id).is_some_and(|before| now > before)) {
            let id = *open.insert(shared.clients.next_notification());
            push(&shared, "FAILING_OVER", &[id, TRANSFER_SECONDS], |_| None);
        }
        let is_transferring = |member: &Listed| member.presence != Presence::Down && member.profile.transfers % 2 == 1;
        if open.take_if(|_| !members.iter().any(is_transferring)).is_some() {
            push(&shared, "FAILED_OVER", &[shared.clients.next_notification()], |_| None);
        }
        begun = now;
        changed.await;
    }
}

/// Pushes MOVING: this member closes its connections within `time`. Spreads the clients over the members that serve.
pub fn moving(shared: &Shared, members: &[Listed], time: Duration) {
    let witnesses = shared.witnesses();
    let is_target = |member: &&Listed| member.serves() && !witnesses.contains(&member.status.id);
    let targets: Vec<&str> = members.iter().filter(is_target).map(|m| &*m.status.member.client).collect();
    if targets.is_empty() || !shared.settings.announce_moving() {
        return;
    }
    let numbers = [shared.clients.next_notification(), time.as_secs().max(1).cast_signed()];
    push(shared, "MOVING", &numbers, |client| {
        let wants_address = client.view().maintenance == Some(Maintenance::WithAddress);
        Some(wants_address.then(|| targets[client.id as usize % targets.len()]))
    });
}

/// Sends a notification to all clients that want them. `address` returns its last element, if it has one.
fn push<'a>(shared: &Shared, kind: &str, numbers: &[i64], address: impl Fn(&Client) -> Option<Option<&'a str>>) {
    let [_, _, limit] = shared.settings.client_output_buffer_limits();
    for client in shared.clients.list().iter().filter(|client| client.update(|view| view.maintenance.is_some())) {
        let (mut out, address) = (ReplyBuf::new(Proto::Resp3), address(client));
        out.push(1 + numbers.len() + usize::from(address.is_some()));
        out.bulk(kind.as_bytes());
        numbers.iter().for_each(|number| out.int(*number));
        if let Some(address) = address {
            out.bulk_or_null(address.map(str::as_bytes));
        }
        client.mailbox.post(Notice::Push(out.take()), limit);
    }
}
