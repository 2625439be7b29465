//! Closes the connections that a change of the users no longer permits, on every member.

use std::sync::Arc;

use quorate_common::hub::Kind;
use tokio::time::{Instant, sleep_until};

use crate::connection::registry::Client;
use crate::context::Shared;

/// Whether a client has lost its user, or the permission for one of its subscriptions.
pub(crate) fn is_revoked(shared: &Shared, client: &Client) -> bool {
    let Some(login) = client.login() else { return false };
    let has_forbidden = |kind: Kind| {
        let user = login.user.stored();
        let names = shared.hub.subscriptions(client.id, kind);
        names.iter().any(|name| !user.definition.may_subscribe(name, kind == Kind::Pattern))
    };
    let may_have_forbidden = client.mailbox.in_use() && !login.user.is_unrestricted();
    shared.accounts().users.is_revoked(&login)
        || may_have_forbidden && [Kind::Channel, Kind::Pattern, Kind::ShardChannel].into_iter().any(has_forbidden)
}

/// Closes all such connections.
pub(crate) fn close_revoked(shared: &Shared) {
    shared.clients.list().iter().filter(|client| is_revoked(shared, client)).for_each(|client| client.kill());
}

/// Closes the revoked connections after each change. While this member may miss changes, it sends nobody messages or
/// key names. Sentinel's events go on, because clients need them most when the leader is lost.
pub async fn follow_users(shared: Arc<Shared>) {
    let (users, mut seen) = (&shared.accounts().users, 0);
    loop {
        let (changed, listens) = (users.changed.next(), shared.hub.listeners_changed().next());
        let is_guarded = users.needs_confirmations() && shared.hub.has_listeners() && !shared.is_on_sentinel_port();
        if std::mem::replace(&mut seen, users.version()) != seen {
            // Subscriptions and patterns can both be many.
            if shared.hub.totals() == [0; 3] {
                close_revoked(&shared);
            } else {
                let own = shared.clone();
                shared.long_reads.workers().run(async move { close_revoked(&own) }).await;
            }
        }
        if is_guarded && users.is_outdated() {
            shared.clients.list().iter().filter(|client| client.listens()).for_each(|client| client.kill());
        }
        let now = Instant::now();
        let next =
            users.trusted_until().filter(|until| *until > now).unwrap_or(now + shared.settings.staleness_limit());
        tokio::select! {
            biased;
            () = changed => {}
            () = listens, if !is_guarded => {}
            () = sleep_until(next), if is_guarded => {}
        }
    }
}
