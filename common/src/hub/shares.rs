//! Divides the keyspace events among the masters, for Cluster clients that subscribe on each.
//!
//! Every member learns of all events. The member that has led when an entry was logged sends its events, so a change of
//! leaders neither loses nor repeats one. If the client does not know that member, the former master of the key sends
//! them. It cannot know when the client subscribes on the new master too, so only a repeated subscription ends that.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_keyspace::Buckets;
use quorate_raft::MemberId;

/// The keyspace events that one subscription gets on this member.
#[derive(Clone, Debug)]
pub struct EventShare {
    /// This member.
    pub member: MemberId,
    /// Its buckets when the subscription began.
    pub buckets: Buckets,
    /// The masters when the subscription began. The client is assumed to subscribe on these too.
    pub masters: Vec<MemberId>,
}

/// The shares of a topic's subscribers, by client. A client without one gets all events.
pub(super) type Shares = BTreeMap<u64, Arc<EventShare>>;

/// Where an event comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source {
    /// The member that has logged its entry.
    pub(super) leader: MemberId,
    /// The bucket of its key.
    pub(super) bucket: Buckets,
}

impl EventShare {
    /// Whether a channel or a pattern may match the channel of a keyspace event.
    pub fn concerns(name: &[u8]) -> bool {
        let literal = name.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
        literal.starts_with(b"__key") || literal.len() < name.len() && b"__key".starts_with(literal)
    }

    pub(super) fn includes(&self, source: Source) -> bool {
        source.leader == self.member || self.buckets & source.bucket != 0 && !self.masters.contains(&source.leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_may_match_an_event_concern_it() {
        let concern = |names: [&str; 4]| names.map(|name| EventShare::concerns(name.as_bytes()));
        assert_eq!(concern(["__keyevent@0__:set", "__key*__:*", "*", "__?eyspace@0__:a"]), [true; 4]);
        assert_eq!(concern(["news", "news*", "__", "__redis__:*"]), [false; 4]);
    }
}
