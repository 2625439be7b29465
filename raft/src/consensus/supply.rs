//! Supplies this replica's state to damaged ones. They pull its chunks, so it need not lead.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::codec::repair::{Offer, put_chunk};
use crate::consensus::send_snapshot::{Outgoing, Piece};
use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::runtime::{blocking, spawn};
use crate::types::MemberId;

/// A view is dropped after this time without a request.
const HELD_FOR: Duration = Duration::from_secs(30);

/// The views that this replica holds, by the member that has asked.
#[derive(Default)]
pub(crate) struct Supplies(Mutex<BTreeMap<MemberId, Weak<Supply>>>);

struct Supply {
    /// The last entry in the view. All views at one index have the same chunks.
    index: u64,
    /// `None` after the last chunk.
    progress: tokio::sync::Mutex<Option<Progress>>,
    asked: Notify,
}

struct Progress {
    outgoing: Outgoing,
    /// The number of chunks that the other member has confirmed. The view may have released them.
    confirmed: usize,
    /// The last answer.
    unconfirmed: Option<Piece>,
}

impl Supplies {
    /// Takes a view for a member, in place of its last one.
    pub(crate) async fn hold(
        &self,
        member: MemberId,
        raft: &RaftHandle,
        machine: &StateMachineAdapter,
    ) -> Result<Offer, String> {
        const NO_STATE: &str = "it has no intact data";

        if let Some(earlier) = self.of(member) {
            *earlier.progress.lock().await = None;
        }

        let trust = machine.integrity().trust();
        let snapshot = raft.get_snapshot().await.ok().flatten().ok_or(NO_STATE)?;
        let index = snapshot.meta.last_log_id.ok_or(NO_STATE)?.index();
        let outgoing = Outgoing::new(snapshot, machine, trust).await.ok_or(NO_STATE)?;
        let offer = Offer { index, chunks: outgoing.ids.len() as u64, header: outgoing.header.clone().into() };

        let progress = Some(Progress { outgoing, confirmed: 0, unconfirmed: None }).into();
        let supply = Arc::new(Supply { index, progress, asked: Notify::new() });
        self.0.lock().insert(member, Arc::downgrade(&supply));
        // This task owns the view.
        spawn(async move { while timeout(HELD_FOR, supply.asked.notified()).await.is_ok() {} });
        Ok(offer)
    }

    fn of(&self, member: MemberId) -> Option<Arc<Supply>> {
        self.0.lock().get(&member)?.upgrade()
    }

    /// Appends the chunks from the `first` on, or none at the end. The last request may be repeated.
    pub(crate) async fn chunks(
        &self,
        member: MemberId,
        index: u64,
        first: usize,
        mut out: BytesMut,
    ) -> Result<BytesMut, String> {
        const GONE: &str = "it no longer holds the copy";

        let supply = self.of(member).filter(|supply| supply.index == index).ok_or(GONE)?;
        supply.asked.notify_one();
        let mut held = supply.progress.lock().await;
        // Each early return drops the view.
        let mut progress = held.take().filter(|progress| progress.confirmed <= first).ok_or(GONE)?;
        if first >= progress.outgoing.ids.len() {
            return Ok(out);
        }

        if let Some(piece) = progress.unconfirmed.take().filter(|_| first > progress.confirmed) {
            progress.outgoing.confirmed(piece);
        }
        progress.confirmed = first;

        let chunks = progress.outgoing.encode_from(first).await;
        if !progress.outgoing.is_intact() {
            return Err("its data is damaged, too".into());
        }
        let chunks = chunks?;
        let ids = progress.outgoing.ids[first..][..chunks.len()].to_vec();
        progress.unconfirmed = Some(Piece { bytes: chunks.iter().map(Vec::len).sum(), ends: ids.last().copied() });
        *held = Some(progress);

        let encode = move || {
            ids.into_iter().zip(chunks).for_each(|(id, bytes)| put_chunk(&mut out, id, &bytes));
            out
        };
        blocking(encode).await.map_err(|error| error.to_string())
    }
}
