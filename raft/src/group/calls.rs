//! Typed calls between the members of a group.

use std::sync::Arc;
use std::time::Duration;

use super::Group;
use crate::api::Pieces;
use crate::error::CallError;
use crate::services::{FnService, Malformed, PeerRequest, PeerResponse, RESERVED};
use crate::types::MemberId;

impl Group {
    /// Like [`Node::call`](crate::Node::call). A malformed response counts as [`CallError::Unknown`].
    pub async fn ask<R: PeerRequest>(
        &self,
        to: MemberId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Response, CallError> {
        decode(vec![self.handle.transport.call(to, self.service(R::SERVICE), request.encode(), timeout).await?])
    }

    /// Like [`Group::ask`], but gives up as [`Node::call_unless`](crate::Node::call_unless) does.
    pub async fn ask_unless<R: PeerRequest>(
        &self,
        to: MemberId,
        request: &R,
        timeout: Duration,
        over: impl Future<Output = String>,
    ) -> Result<R::Response, CallError> {
        decode(self.handle.transport.call_unless(to, self.service(R::SERVICE), request.encode(), timeout, over).await?)
    }

    /// Like [`Node::serve`](crate::Node::serve). Each call gets a clone of `state`, and is decoded and answered in a
    /// task of its own.
    pub fn serve<S, R, F>(&self, state: S, answer: fn(S, MemberId, Result<R, Malformed>) -> F)
    where
        S: Clone + Send + Sync + 'static,
        R: PeerRequest + Send + 'static,
        F: Future<Output = R::Response> + Send + 'static,
    {
        const { assert!(R::SERVICE < RESERVED) };
        let answer = move |from, body| {
            let state = state.clone();
            async move { answer(state, from, R::decode(body)).await.encode() }
        };
        self.handle.transport.serve(self.service(R::SERVICE), Arc::new(FnService { answer, is_light: R::is_light }));
    }
}

fn decode<T: PeerResponse>(pieces: Pieces) -> Result<T, CallError> {
    T::decode(pieces).map_err(|malformed| CallError::Unknown(malformed.to_string()))
}
