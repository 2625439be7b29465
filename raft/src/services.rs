//! The numbers of all services between members, and the types with which a crate defines one.
//!
//! Invariant: a number never changes and is never reused. `docs/internals/formats.md` describes the messages.

use std::sync::Arc;

use bytes::Bytes;

use crate::api::{BoxFuture, Pieces, Service};
use crate::types::MemberId;

/// Runs commands for the clients of another member.
pub const COMMANDS: u8 = 1;
/// Answers admin requests.
pub const ADMIN: u8 = 2;
/// Delivers published messages, and reports subscriptions.
pub const PUBSUB: u8 = 3;
/// Receives the profile of a member.
pub const PROFILES: u8 = 4;
/// Receives the keys that another member's clients have read.
pub const KEY_USES: u8 = 5;
/// Returns the credentials of a link.
pub const CREDENTIALS: u8 = 6;
/// Feeds members that have no replica.
pub const FEEDS: u8 = 7;
/// Holds a state for a backup or a move.
pub const STATES: u8 = 8;
/// Exchanges what each master owes to Cluster clients.
pub const MASTERS: u8 = 9;
/// Returns the state of a shard's senders to other sites.
pub const SENDERS: u8 = 10;
/// Receives the requests of shards whose changes wait for the change log.
pub const RELAY_ROUNDS: u8 = 11;
/// Returns records of a tenant's change log, for the archive of another member.
pub const CHANGES: u8 = 13;
/// Finds, closes and unblocks the clients of a member, and delivers invalidations to them.
pub const CLIENTS: u8 = 14;

/// This crate reserves the numbers from here on.
pub(crate) const RESERVED: u8 = LEADS;
/// Returns the groups that a member leads.
pub(crate) const LEADS: u8 = 252;
/// Relays a call to a third member. Earlier builds do not have it.
pub(crate) const RELAY: u8 = 253;
/// Returns a member's clocks.
pub(crate) const CLOCKS: u8 = 254;
/// Answers requests about a group that are not part of consensus.
pub(crate) const GROUPS: u8 = 255;

/// A message from another member could not be decoded.
#[derive(Debug, thiserror::Error)]
#[error("a malformed message from another member")]
pub struct Malformed;

/// A request to a service of a group. See [`Group::ask`](crate::Group::ask) and [`Group::serve`](crate::Group::serve).
pub trait PeerRequest: Sized {
    /// The number of the service.
    const SERVICE: u8;
    /// The type of its responses.
    type Response: PeerResponse;

    /// Encodes the body of a call.
    fn encode(&self) -> Bytes;
    /// Decodes the body of a call.
    fn decode(bytes: Bytes) -> Result<Self, Malformed>;

    /// See [`Service::is_light`].
    fn is_light(_body: &[u8]) -> bool {
        false
    }
}

/// The response to a [`PeerRequest`].
pub trait PeerResponse: Sized {
    /// Encodes the response.
    fn encode(self) -> Pieces;
    /// Decodes a response, which may be split anywhere.
    fn decode(pieces: Pieces) -> Result<Self, Malformed>;
}

impl PeerResponse for Bytes {
    fn encode(self) -> Pieces {
        vec![self]
    }

    fn decode(pieces: Pieces) -> Result<Self, Malformed> {
        Ok(pieces.concat().into())
    }
}

/// Turns a function into a service. The transport calls it in the order of a peer's calls, so it must be quick. Each
/// future runs in a task of its own.
pub fn service_fn<F>(answer: impl Fn(MemberId, Bytes) -> F + Send + Sync + 'static) -> Arc<dyn Service>
where
    F: Future<Output = Pieces> + Send + 'static,
{
    Arc::new(FnService { answer, is_light: |_| false })
}

pub(crate) struct FnService<A> {
    pub(crate) answer: A,
    pub(crate) is_light: fn(&[u8]) -> bool,
}

impl<A, F> Service for FnService<A>
where
    A: Fn(MemberId, Bytes) -> F + Send + Sync + 'static,
    F: Future<Output = Pieces> + Send + 'static,
{
    fn call(&self, from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        Box::pin((self.answer)(from, body))
    }

    fn is_light(&self, body: &[u8]) -> bool {
        (self.is_light)(body)
    }
}
