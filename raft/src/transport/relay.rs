//! Relays calls to a member that this node cannot reach through a third member that can.
//!
//! A call passes through at most one relaying member, so it cannot travel in circles: the relay calls only members that
//! it is connected to, and the destination never forwards a call. The response shows whether the call has arrived.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::FusedFuture;

use super::connection::RequestError;
use super::peer::Peer;
use super::shared::Shared;
use crate::api::{AnswerSize, Pieces, ServiceId};
use crate::chain::Chain;
use crate::error::CallError;
use crate::runtime::Instant;
use crate::services::RELAY;
use crate::types::MemberId;

/// How long a member must have been unreachable. Usually another leader is elected in this time.
const MIN_OUTAGE: Duration = Duration::from_millis(500);

/// To the relaying member: call `member`.
const PASS_ON: u8 = 0;
/// To the destination: this is a call of `member`.
const DELIVER: u8 = 1;

/// The first byte of each answer.
const ANSWERED: u8 = 0;
const NOT_SENT: u8 = 1;
const UNKNOWN: u8 = 2;

struct RelayedCall {
    step: u8,
    member: MemberId,
    service: ServiceId,
    timeout: Duration,
    body: Chain,
}

impl RelayedCall {
    /// Appends the call, after the number of this service. Returns what [`Chain::put`] does.
    fn encode(&self, out: &mut BytesMut) -> Pieces {
        out.put_u8(RELAY);
        out.put_u8(self.step);
        out.put_u64(self.member);
        out.put_u8(self.service.number);
        out.put_u64(self.service.group);
        out.put_u32(u32::try_from(self.timeout.as_millis()).unwrap_or(u32::MAX));
        self.body.put(out)
    }

    fn decode(mut body: Bytes) -> Option<Self> {
        let step = body.try_get_u8().ok()?;
        let member = body.try_get_u64().ok()?;
        let number = body.try_get_u8().ok()?;
        let group = body.try_get_u64().ok()?;
        let timeout = Duration::from_millis(body.try_get_u32().ok()?.into());
        Some(Self { step, member, service: ServiceId { number, group }, timeout, body: body.into() })
    }
}

/// Answers the relayed calls of peers.
pub(super) async fn answer(shared: Option<Arc<Shared>>, from: MemberId, body: Bytes) -> Pieces {
    match (shared, RelayedCall::decode(body)) {
        (Some(shared), Some(call)) if call.step == PASS_ON => pass_on(&shared, from, call).await,
        (Some(shared), Some(call)) if call.step == DELIVER => deliver(&shared, call).await,
        (None, _) => failure(NOT_SENT, "the relaying member is stopping"),
        _ => failure(NOT_SENT, "a malformed call through another member"),
    }
}

async fn pass_on(shared: &Shared, from: MemberId, call: RelayedCall) -> Pieces {
    let Some(peer) = shared.peer(call.member).filter(|peer| peer.is_connected()) else {
        let me = shared.directory.me().member;
        let to = call.member;
        return failure(NOT_SENT, &format!("member {me} cannot reach member {to} either"));
    };
    let call = RelayedCall { step: DELIVER, member: from, ..call };
    // The answer may be the reply to a write, which the caller could not get again.
    match peer.call(0, call.timeout, AnswerSize::Any, std::future::pending(), |out| call.encode(out)).await {
        Ok(answer) => answer,
        Err(error) => match error.into() {
            CallError::NotSent(why) => failure(NOT_SENT, &why),
            CallError::Unknown(why) => failure(UNKNOWN, &why),
        },
    }
}

async fn deliver(shared: &Shared, call: RelayedCall) -> Pieces {
    let Some((home, handler)) = shared.service(call.service).filter(|_| call.service.number != RELAY) else {
        return failure(NOT_SENT, "this member doesn't offer the service");
    };
    match home.spawn(handler.call(call.member, call.body.first)).await {
        Ok(mut answer) => {
            answer.insert(0, Bytes::from_static(&[ANSWERED]));
            answer
        }
        Err(_) => failure(UNKNOWN, "the member was stopped before it responded"),
    }
}

fn failure(code: u8, why: &str) -> Pieces {
    vec![[&[code], why.as_bytes()].concat().into()]
}

/// Calls a service of a member through the members that this node is connected to, one after the other. `None` if this
/// member was reachable a moment ago, or if no other one reaches it. Makes no further attempt after `over` has
/// returned.
pub(super) async fn call(
    shared: &Arc<Shared>,
    to: &Peer,
    service: ServiceId,
    body: &Chain,
    timeout: Duration,
    size: AnswerSize,
    mut over: std::pin::Pin<&mut impl FusedFuture<Output = String>>,
) -> Option<Result<Pieces, CallError>> {
    if to.unreachable_for() < MIN_OUTAGE {
        return None;
    }
    let deadline = Instant::now() + timeout;
    let others: Vec<Arc<Peer>> = shared.peers.lock().values().filter(|peer| peer.is_connected()).cloned().collect();
    for other in others {
        let timeout = deadline - Instant::now();
        let call = RelayedCall { step: PASS_ON, member: to.id, service, timeout, body: body.clone() };
        let answer = other.call(0, timeout, size, over.as_mut(), |out| call.encode(out)).await;
        match answer.map_err(CallError::from).and_then(open) {
            Err(CallError::NotSent(_)) if !over.is_terminated() => {}
            result => return Some(result),
        }
    }
    None
}

/// Removes the first byte of an answer, which says whether it is one.
fn open(mut answer: Pieces) -> Result<Pieces, CallError> {
    let code = answer.first_mut().and_then(|first| first.try_get_u8().ok());
    let why = || String::from_utf8_lossy(&answer.concat()).into_owned();
    match code {
        Some(ANSWERED) => Ok(answer),
        Some(NOT_SENT) => Err(CallError::NotSent(why())),
        Some(_) => Err(CallError::Unknown(why())),
        None => Err(CallError::Unknown("an empty answer".into())),
    }
}

impl From<RequestError> for CallError {
    fn from(error: RequestError) -> Self {
        use super::frame::code;
        match error {
            RequestError::NotSent(why) => Self::NotSent(why),
            RequestError::Unknown(why) => Self::Unknown(why),
            RequestError::Rejected(code::NO_SERVICE | code::BUSY, why) => Self::NotSent(why),
            RequestError::Rejected(_, why) => Self::Unknown(why),
        }
    }
}
