//! Reports the blocking calls of a member as of one revision. A member that has not applied the entries before that
//! revision learns from the report what their effects would have shown.

use bytes::{BufMut, Bytes};

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::effects::Outcome;
use crate::item::Item;
use crate::state::blocking::outcomes::{KeptOutcome, OutcomeKey};
use crate::state::blocking::waiters::{self, Call, CallOwner};
use crate::state::view::View;
use crate::trie::Keyed;

const WAITING: u8 = 0;
const HELD: u8 = 1;
const DONE: u8 = 2;
const READY: u8 = 3;

/// The blocking calls of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallReport {
    /// The revision of the state.
    pub revision: u64,
    /// The member's epoch.
    pub epoch: Option<u64>,
    /// Its calls are suspended.
    pub is_suspended: bool,
    /// Revision, number and outcome of each call, the oldest first. A held or ready call also appears as a waiting one
    /// before.
    pub calls: Vec<(u64, u64, Outcome)>,
}

impl CallReport {
    /// The report for a member, without the final outcomes up to the revision `seen`.
    pub fn of(view: &View, owner: u128, seen: u64) -> Self {
        let mut report = Self { revision: view.revision, ..Self::default() };
        for (_, item) in view.waiting.iter().filter(|(_, item)| item.key().starts_with(&waiters::owner_key(owner))) {
            report.add(view, owner, item, seen).expect("an item that was checked when it was restored");
        }
        report.calls.sort_by_key(|(revision, ..)| *revision);
        report
    }

    fn add(&mut self, view: &View, owner: u128, item: &Item, seen: u64) -> Result<(), Corrupt> {
        let mut add = |number, outcome| self.calls.push((item.revision(), number, outcome));
        match OutcomeKey::of(item) {
            Some(OutcomeKey { number, is_held: true, .. }) => {
                // A copy, so that the reply can be freed.
                add(number, waiting(Bytes::copy_from_slice(&KeptOutcome::of(item)?.call))?);
                add(number, Outcome::Held);
            }
            Some(OutcomeKey { number, .. }) if item.revision() > seen => {
                let KeptOutcome { call, reply } = KeptOutcome::of(item)?;
                add(number, Outcome::Done { reply, call });
            }
            Some(_) => {}
            None if item.key() == waiters::owner_key(owner) => {
                let owner = CallOwner::read(owner, &waiters::encoded(item))?;
                (self.epoch, self.is_suspended) = (Some(owner.epoch), owner.is_suspended);
            }
            None => {
                let (number, bytes) = (waiters::id_of(item).1, Bytes::from(waiters::encoded(item)));
                let call = Call::read(&bytes)?;
                add(number, Outcome::Waiting { timeout_ms: call.timeout_ms, call: bytes.clone() });
                // A view has no index of the calls before this one, so it may notify too many.
                if call.conditions().any(|(key, condition)| view.available(call.db, key, condition) > 0) {
                    add(number, Outcome::Ready);
                }
            }
        }
        Ok(())
    }

    /// Encodes the report for another member.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        wire::put_u64(&mut out, self.revision);
        // No epoch is 0.
        wire::put_u64(&mut out, self.epoch.unwrap_or(0));
        out.put_u8(u8::from(self.is_suspended));
        let calls = self.calls.iter().filter_map(|(revision, number, outcome)| match outcome {
            Outcome::Waiting { call, .. } => Some((revision, number, WAITING, &call[..], &[][..])),
            Outcome::Held => Some((revision, number, HELD, &[][..], &[][..])),
            Outcome::Done { reply, call } => Some((revision, number, DONE, &call[..], &reply[..])),
            Outcome::Ready => Some((revision, number, READY, &[][..], &[][..])),
            Outcome::Cancelled => None,
        });
        wire::put_len(&mut out, calls.clone().count());
        for (revision, number, kind, call, reply) in calls {
            wire::put_u64(&mut out, *revision);
            wire::put_u64(&mut out, *number);
            out.put_u8(kind);
            wire::put_bytes(&mut out, call);
            wire::put_bytes(&mut out, reply);
        }
        out.into()
    }

    /// Decodes a report.
    ///
    /// # Errors
    /// If the bytes are not the output of [`CallReport::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("report of blocking calls", bytes);
        let (revision, epoch, is_suspended) = (reader.u64()?, reader.u64()?, reader.u8()? != 0);
        let mut calls = Vec::new();
        for _ in 0..reader.count(5)? {
            let (revision, number, kind) = (reader.u64()?, reader.u64()?, reader.u8()?);
            let (call, reply) = (Bytes::copy_from_slice(reader.bytes()?), Bytes::copy_from_slice(reader.bytes()?));
            let outcome = match kind {
                WAITING => waiting(call)?,
                HELD => Outcome::Held,
                READY => Outcome::Ready,
                DONE => Outcome::Done { reply, call },
                _ => return Err(reader.corrupt("unknown outcome")),
            };
            calls.push((revision, number, outcome));
        }
        reader.end()?;
        Ok(Self { revision, epoch: (epoch > 0).then_some(epoch), is_suspended, calls })
    }
}

fn waiting(call: Bytes) -> Result<Outcome, Corrupt> {
    Ok(Outcome::Waiting { timeout_ms: Call::read(&call)?.timeout_ms, call })
}
