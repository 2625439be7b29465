//! SUBSCRIBE and its variants, PUBLISH, and the restrictions on subscribed clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::hub::{EventShare, Hub, Kind, Message, TooManyTopics};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level;
use quorate_keyspace::level::NAMED_LIMITS;
use quorate_keyspace::reply::Proto;
use tokio::time::timeout;

use super::{SENTINEL_ITEMS, SENTINEL_NAME_BYTES, Session};
use crate::connection::memory::Part;
use crate::dispatch::{Admitted, Call, Entry, SessionOp};

/// How long PUBLISH waits for the revision of the client's last transaction.
const REVISION_TIMEOUT: Duration = Duration::from_millis(250);

const NO_MEMORY: CmdError = CmdError::fixed(
    "OOM the tenant's clients have reached their limit of local memory on this member; nothing was subscribed. Subscribe to \
     fewer or shorter names, or ask the operator for a higher limit",
);
const NO_HEADROOM: CmdError = CmdError::fixed(
    "OOM the subscriptions exceed the available memory of this member (memory-limit); nothing was subscribed. Subscribe to \
     fewer or shorter names, or try again later",
);

/// Whether the client must receive its queued messages before the reply.
pub(super) fn ends_subscriptions(call: &Call<'_>) -> bool {
    matches!(call.entry.session_op(), Some(SessionOp::Unsubscribe(_) | SessionOp::Reset))
}

/// Whether the client receives the replies even after CLIENT REPLY OFF.
pub(super) fn is_confirmed(call: &Call<'_>) -> bool {
    matches!(call.entry.session_op(), Some(SessionOp::Subscribe(_) | SessionOp::Unsubscribe(_)))
}

impl Session {
    /// Whether the client may run only a few commands. In RESP2, it could not distinguish other replies from messages.
    pub(super) fn is_restricted(&self) -> bool {
        self.state.proto == Proto::Resp2 && self.state.subscriptions != [0; 3]
    }

    /// Why a subscriber may not run a command.
    pub(super) fn refusal_for_subscriber(&self, entry: &Entry) -> Option<CmdError> {
        use SessionOp::{Ping, Quit, Reset, Subscribe, Unsubscribe};
        let may = matches!(entry.session_op(), Some(Ping | Quit | Reset | Subscribe(_) | Unsubscribe(_)));
        (self.is_restricted() && !may).then(|| {
            CmdError::new(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                 context",
                entry.full_name
            ))
        })
    }

    /// Confirms a subscription or its end with the number of those that remain.
    fn confirm(&mut self, kind: Kind, words: [&str; 3], name: Option<&[u8]>) {
        let [channels, patterns, shard_channels] = self.state.subscriptions;
        self.out.push(3);
        self.out.bulk(words[kind as usize].as_bytes());
        self.out.bulk_or_null(name);
        self.out.int(if kind == Kind::ShardChannel { shard_channels } else { channels + patterns } as i64);
    }

    /// Updates what other clients see of the subscriptions.
    pub(super) fn show_subscriptions(&self) {
        self.client.update(|view| view.subscriptions = self.state.subscriptions);
        self.client.charge(Part::Subscriptions, self.shared.hub.subscription_bytes(self.client.id));
    }

    /// SUBSCRIBE, PSUBSCRIBE and SSUBSCRIBE.
    pub(super) fn subscribe(&mut self, kind: Kind, names: &[Bytes]) -> Result<(), CmdError> {
        let hub = self.shared.hub.clone();
        let id = self.client.id;
        let before = self.state.subscriptions[kind as usize];
        let mut added = Vec::new();
        if self.shared.is_on_sentinel_port() && before + names.len() > SENTINEL_ITEMS {
            return Err(CmdError::new(TooManyTopics.to_string()));
        }
        if self.shared.is_on_sentinel_port() && names.iter().any(|name| name.len() > SENTINEL_NAME_BYTES) {
            return Err(CmdError::fixed(
                "ERR no event of the Sentinel port has so long a name; nothing was subscribed",
            ));
        }
        let bytes = Hub::bytes_to_subscribe(names);
        if bytes > self.shared.metrics.local.room_on_member() {
            let fits_tenant = bytes <= self.shared.metrics.local.room();
            return Err(if fits_tenant && self.shared.level() >= NAMED_LIMITS { NO_HEADROOM } else { NO_MEMORY });
        }
        let mut shared = None;
        for name in names {
            let new_share = || Arc::new(self.shared.masters.event_share());
            let share = self.has_share(kind, name).then(|| shared.get_or_insert_with(new_share).clone());
            // A slice would keep the whole request in memory.
            let topic = kind.topic(Bytes::copy_from_slice(name));
            match hub.subscribe_with(id, &self.client.mailbox, topic.clone(), share) {
                Ok(true) => added.push(topic),
                Ok(false) => {}
                Err(error) => {
                    for topic in &added {
                        hub.unsubscribe(id, topic);
                    }
                    self.state.subscriptions[kind as usize] = before;
                    self.forget_messages_without_subscription();
                    return Err(CmdError::new(error.to_string()));
                }
            }
            self.state.subscriptions[kind as usize] = before + added.len();
            self.confirm(kind, ["subscribe", "psubscribe", "ssubscribe"], Some(name));
        }
        self.show_subscriptions();
        Ok(())
    }

    /// Whether a subscription gets only this master's keyspace events while `cluster-per-master` is on.
    fn has_share(&self, kind: Kind, name: &[u8]) -> bool {
        kind != Kind::ShardChannel && self.shared.is_on_cluster_port(&self.client) && EventShare::concerns(name)
    }

    /// UNSUBSCRIBE, PUNSUBSCRIBE and SUNSUBSCRIBE.
    pub(super) async fn unsubscribe(&mut self, kind: Kind, names: &[Bytes]) {
        const WORDS: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];
        let hub = self.shared.hub.clone();
        let id = self.client.id;
        let names = if names.is_empty() { hub.subscriptions(id, kind) } else { names.to_vec() };
        let known: Vec<bool> = names.iter().map(|name| hub.unsubscribe(id, &kind.topic(name.clone()))).collect();
        // The reply to EXEC cannot be interrupted.
        let in_exec = !self.out.bytes().is_empty();
        if !in_exec {
            self.send_last_messages().await;
        }
        for (name, known) in names.iter().zip(known) {
            self.state.subscriptions[kind as usize] -= usize::from(known);
            self.confirm(kind, WORDS, Some(name));
        }
        if names.is_empty() {
            self.confirm(kind, WORDS, None);
        }
        if in_exec {
            self.forget_messages_without_subscription();
        }
        self.show_subscriptions();
    }

    /// Drops queued messages if no subscription is left: in RESP2, the client would mistake them for replies.
    fn forget_messages_without_subscription(&self) {
        if self.state.proto == Proto::Resp2 && self.state.subscriptions == [0; 3] {
            self.client.mailbox.forget_messages();
        }
    }

    /// Sends the messages that arrived before a subscription ended. Call it only between two replies.
    pub(super) async fn send_last_messages(&mut self) {
        self.state.closing |= self.socket.send_waiting_notices(self.state.proto).await.is_err();
    }

    /// Await it before an entry that may publish, so that the reply counts the client's own subscriptions.
    pub(super) fn report_own_subscriptions(&self) -> impl Future<Output = ()> + use<> {
        let is_counted = self.state.subscriptions != [0; 3] && self.shared.groups().level() >= level::COUNTED_RECEIVERS;
        let wait = is_counted.then(|| (self.shared.hub.clone(), self.shared.settings.write_timeout()));
        async move {
            if let Some((hub, limit)) = wait {
                // Boxed, to keep the future of every session small.
                let _ = Box::pin(timeout(limit, hub.until_reported())).await;
            }
        }
    }

    /// PUBLISH and SPUBLISH outside transactions. The client gets its own messages after the reply.
    pub(super) async fn publish(&mut self, run: Admitted<'_>) {
        let messages: Vec<_> = run
            .iter()
            .map(|permit| {
                let [_, channel, payload] = permit.request.args() else { unreachable!("the arity is checked") };
                let sharded = permit.entry.full_name == "spublish";
                Message { sharded, channel: channel.clone(), payload: payload.clone() }
            })
            .collect();
        let mut after = 0;
        if std::mem::take(&mut self.state.has_published) {
            // Without a leader, deliver the messages anyway, even if their order may change.
            let latest = timeout(REVISION_TIMEOUT, self.shared.groups().primary().latest_revision()).await;
            after = latest.ok().and_then(Result::ok).unwrap_or(0);
        }
        let published = self.shared.pubsub.publish(&messages, after).await;
        let sent = messages.iter().zip(&published).filter(|(_, published)| published.is_ok());
        let lost = self.shared.hub.send_to_sites(sent.map(|(one, _)| (one.sharded, &one.channel, &one.payload)));
        self.shared.metrics.messages_lost.add(lost as u64);

        for published in published {
            match published {
                Ok(receivers) => self.out.int(receivers as i64),
                Err(error) => self.out.error(&error.to_string()),
            }
        }
    }
}
