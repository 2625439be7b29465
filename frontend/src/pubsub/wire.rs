//! The requests and responses of this service (`docs/internals/formats.md`).

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::hub::{Kind, Message};
use quorate_common::wire::{Malformed, get_all, get_bytes, put_bytes};
use quorate_raft::services::{PUBSUB, PeerRequest};
use sha2::{Digest, Sha256};

/// A request to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Deliver these messages to your subscribers, after those of log entries up to this revision. The answer holds the
    /// number of receivers of each, as `u32`.
    Publish(u64, Vec<Message>),
    /// The names that your clients subscribe to.
    Names(Kind),
    /// The number of your subscribers of each name, as `u32`.
    Subscribers(Kind, Vec<Bytes>),
    /// The digests of the patterns that your clients subscribe to: long patterns cost no more than short ones.
    Patterns,
}

/// Size of [`Request::Publish`] without its messages.
pub(super) const PUBLISH_HEADER: usize = 1 + 8;

const PUBLISH: u8 = 0;
const NAMES: u8 = 1;
const SUBSCRIBERS: u8 = 2;
const PATTERNS: u8 = 3;

/// Encodes [`Request::Publish`] with encoded messages.
pub(super) fn encode_publish<'a>(after: u64, messages: impl Iterator<Item = &'a Bytes> + Clone) -> Bytes {
    let mut out = BytesMut::with_capacity(PUBLISH_HEADER + messages.clone().map(Bytes::len).sum::<usize>());
    out.put_u8(PUBLISH);
    out.put_u64(after);
    messages.for_each(|messages| out.put_slice(messages));
    out.freeze()
}

/// Returns the size of a message in [`encode_messages`].
pub(super) fn encoded_len(message: &Message) -> usize {
    1 + 4 + message.channel.len() + 4 + message.payload.len()
}

/// Encodes messages.
pub(super) fn encode_messages(messages: &[Message]) -> Bytes {
    let mut out = BytesMut::with_capacity(messages.iter().map(encoded_len).sum());
    for Message { sharded, channel, payload } in messages {
        out.put_u8(u8::from(*sharded));
        put_bytes(&mut out, channel);
        put_bytes(&mut out, payload);
    }
    out.freeze()
}

impl PeerRequest for Request {
    const SERVICE: u8 = PUBSUB;
    type Response = Bytes;

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Publish(after, messages) => return encode_publish(*after, [encode_messages(messages)].iter()),
            Self::Names(kind) => {
                out.put_u8(NAMES);
                out.put_u8(*kind as u8);
            }
            Self::Subscribers(kind, names) => {
                out.put_u8(SUBSCRIBERS);
                out.put_u8(*kind as u8);
                names.iter().for_each(|name| put_bytes(&mut out, name));
            }
            Self::Patterns => out.put_u8(PATTERNS),
        }
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let request = bytes.try_get_u8().map_err(|_| Malformed)?;
        if request == PUBLISH {
            let after = bytes.try_get_u64().map_err(|_| Malformed)?;
            let mut messages = Vec::new();
            while bytes.has_remaining() {
                let sharded = match bytes.get_u8() {
                    0 => false,
                    1 => true,
                    _ => return Err(Malformed),
                };
                messages.push(Message { sharded, channel: get_bytes(&mut bytes)?, payload: get_bytes(&mut bytes)? });
            }
            return Ok(Self::Publish(after, messages));
        }
        if request == PATTERNS {
            return if bytes.is_empty() { Ok(Self::Patterns) } else { Err(Malformed) };
        }
        let kind = bytes.try_get_u8().map_err(|_| Malformed)?;
        let kind = *Kind::ALL.get(usize::from(kind)).ok_or(Malformed)?;
        match request {
            NAMES if bytes.is_empty() => Ok(Self::Names(kind)),
            SUBSCRIBERS => Ok(Self::Subscribers(kind, get_all(bytes)?)),
            _ => Err(Malformed),
        }
    }
}

/// Encodes the answer to [`Request::Names`].
pub(super) fn encode_names(names: &[Bytes]) -> Bytes {
    let mut out = BytesMut::new();
    names.iter().for_each(|name| put_bytes(&mut out, name));
    out.freeze()
}

/// Encodes the answer to [`Request::Patterns`].
pub(super) fn encode_digests(patterns: &[Bytes]) -> Bytes {
    patterns.iter().flat_map(digest).collect()
}

/// Returns what identifies a pattern: the first bytes of its SHA-256 digest.
pub(super) fn digest(pattern: &Bytes) -> [u8; 8] {
    *Sha256::digest(pattern).first_chunk().expect("32 bytes")
}

/// Encodes numbers of subscribers.
pub(super) fn encode_counts(counts: impl IntoIterator<Item = usize>) -> Bytes {
    counts.into_iter().flat_map(|count| u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes()).collect()
}

/// Decodes numbers of subscribers.
pub(super) fn decode_counts(bytes: &[u8]) -> impl Iterator<Item = usize> {
    bytes.as_chunks().0.iter().map(|count| u32::from_be_bytes(*count) as usize)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn requests_have_the_documented_form() {
        let message = Message { sharded: true, channel: "ab".into(), payload: "c".into() };
        let requests = [
            (Request::Publish(7, vec![message]), &b"\0\0\0\0\0\0\0\0\x07\x01\0\0\0\x02ab\0\0\0\x01c"[..]),
            (Request::Names(Kind::Pattern), b"\x01\x01"),
            (Request::Subscribers(Kind::ShardChannel, vec!["ab".into()]), b"\x02\x02\0\0\0\x02ab"),
            (Request::Patterns, b"\x03"),
        ];
        for (request, bytes) in requests {
            assert_eq!(request.encode(), bytes);
            assert_eq!(Request::decode(Bytes::from_static(bytes)).unwrap(), request);
        }
        assert_eq!(decode_counts(&encode_counts([0, 7])).collect::<Vec<_>>(), [0, 7]);
        assert_eq!(encode_digests(&["abc".into()]), [0xba, 0x78, 0x16, 0xbf, 0x8f, 0x01, 0xcf, 0xea][..]);
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(request) = Request::decode(bytes.clone().into()) {
                prop_assert_eq!(request.encode(), bytes);
            }
        }
    }
}
