//! The terms of Pub/Sub: a *topic* is what a client subscribes to, and a *message* is what it then receives.

use bytes::Bytes;
use quorate_keyspace::glob;

use super::mailbox::encode_message;

/// Approximate memory of a subscription in addition to its name.
pub(super) const TOPIC_BYTES: usize = 256;
/// Maximum work of comparing a channel with a pattern, roughly in compared bytes; see [`glob::matches_within`]. Only
/// patterns and channels of many kilobytes exceed it, and then count as not matching.
const PATTERN_WORK: usize = 1 << 22;
/// The amount of that work that counts as one step of a delivery (`posting.rs`).
const PATTERN_WORK_PER_STEP: usize = 64;

/// A topic that a client can subscribe to. Topics sort by kind first, so those of one kind are adjacent in an ordered
/// set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// Messages on a channel.
    Channel(Bytes),
    /// Messages on all channels that match a pattern.
    Pattern(Bytes),
    /// Messages on a *shard channel*, which is Redis' name for a channel of SSUBSCRIBE and SPUBLISH. Such channels have
    /// their own namespace, also in a tenant with one shard.
    ShardChannel(Bytes),
}

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// SUBSCRIBE.
    Channel,
    /// PSUBSCRIBE.
    Pattern,
    /// SSUBSCRIBE.
    ShardChannel,
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether SPUBLISH sent the message: only subscribers of the shard channel receive it.
    pub sharded: bool,
    /// The channel.
    pub channel: Bytes,
    /// The payload.
    pub payload: Bytes,
}

impl Kind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// The topic of this kind with a name.
    pub fn topic(self, name: Bytes) -> Topic {
        match self {
            Self::Channel => Topic::Channel(name),
            Self::Pattern => Topic::Pattern(name),
            Self::ShardChannel => Topic::ShardChannel(name),
        }
    }

    /// The topic that sorts before all others of this kind.
    pub(super) fn first_topic(self) -> Topic {
        self.topic(Bytes::new())
    }
}

impl Topic {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Channel(_) => Kind::Channel,
            Self::Pattern(_) => Kind::Pattern,
            Self::ShardChannel(_) => Kind::ShardChannel,
        }
    }

    /// The channel or the pattern.
    pub(super) fn name(&self) -> &Bytes {
        match self {
            Self::Channel(name) | Self::Pattern(name) | Self::ShardChannel(name) => name,
        }
    }

    /// The approximate memory of one subscription to this topic.
    pub(super) fn subscription_bytes(&self) -> usize {
        self.name().len() + TOPIC_BYTES
    }

    /// Encodes a message for the subscribers of this topic.
    pub(super) fn encode(&self, Message { channel, payload, .. }: &Message) -> Bytes {
        match self {
            Self::Channel(_) => encode_message(&[b"message", channel, payload]),
            Self::Pattern(pattern) => encode_message(&[b"pmessage", pattern, channel, payload]),
            Self::ShardChannel(_) => encode_message(&[b"smessage", channel, payload]),
        }
    }
}

/// Returns whether a pattern matches a channel, and how many steps of a delivery the comparison has taken.
pub fn fits(pattern: &[u8], channel: &[u8]) -> (bool, usize) {
    let mut work_left = PATTERN_WORK;
    let matches = glob::matches_within(pattern, channel, &mut work_left);

    let steps = 1 + (PATTERN_WORK - work_left) / PATTERN_WORK_PER_STEP;
    (matches, steps)
}
