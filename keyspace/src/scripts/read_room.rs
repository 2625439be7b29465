//! Bounds the memory of a script that runs as a read: its interpreter, and the replies to its calls.
//!
//! Such a script runs on one member and changes nothing, so that member's free memory decides. A script in the log has
//! the budget of its entry instead (`keyspace/script_memory.rs`).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{CALL_REPLY_COPIES, End};
use crate::base::reply::{Grant, LARGEST, Overflow, ReplyBuf};

/// Without asking the member, the interpreter may hold this much, and a call may have a reply of this length.
const SMALL_INTERPRETER_BYTES: usize = 2 << 20;
const SHORT_REPLY_BYTES: usize = 1 << 20;
/// The member is asked for multiples of this.
const STEP_BYTES: usize = 1 << 20;
/// A script that needs this much less than it was granted has to ask again before it grows. Other work may have taken
/// the memory meanwhile.
const RETURNED_BYTES: usize = 4 << 20;

/// The memory that a script may take.
pub(crate) enum ReadRoom {
    /// The script is part of a quick read, and must stay small. Otherwise it runs again, as a long read.
    Small,
    /// The member decides.
    Granted(Arc<GrantedRoom>),
    /// Only the interpreter's own limit applies.
    Unlimited,
}

/// What a script has asked its member for. One thread uses it, from the interpreter and from the buffer for replies.
pub(crate) struct GrantedRoom {
    /// See [`ScriptSwitch::with_room`](crate::ScriptSwitch::with_room).
    member: Grant,
    sizes: Mutex<Sizes>,
}

#[derive(Default)]
struct Sizes {
    granted_bytes: usize,
    interpreter_bytes: usize,
    /// Calls share a buffer, so the longest reply counts.
    longest_reply: usize,
}

impl ReadRoom {
    /// The room of a long read.
    pub(crate) fn of_member(member: Option<&Grant>) -> Self {
        let Some(member) = member else { return Self::Unlimited };

        Self::Granted(Arc::new(GrantedRoom { member: member.clone(), sizes: Mutex::default() }))
    }

    /// Makes room for the interpreter, which is about to hold this many bytes in total.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), End> {
        let fits = match self {
            Self::Small => bytes <= SMALL_INTERPRETER_BYTES,
            Self::Granted(room) => {
                let mut sizes = room.sizes();
                sizes.interpreter_bytes = bytes.saturating_sub(SMALL_INTERPRETER_BYTES);
                sizes.ask(&room.member)
            }
            Self::Unlimited => true,
        };
        if fits { Ok(()) } else { Err(End::Room) }
    }

    /// Bounds the buffer for the reply to a call.
    #[inline]
    pub(crate) fn begin_call(&self, out: &mut ReplyBuf) {
        match self {
            Self::Small => out.bound(SHORT_REPLY_BYTES),
            Self::Granted(room) => {
                out.bound(SHORT_REPLY_BYTES);
                out.grow_with(|| room.clone().grant_for_replies());
            }
            Self::Unlimited => out.bound(LARGEST),
        }
    }

    /// Fails if the reply to a call has not fit.
    #[inline]
    pub(crate) fn end_call(&self, out: &mut ReplyBuf) -> Result<(), End> {
        // Errors and the replies of server commands use this buffer, too.
        out.bound(LARGEST);

        match (out.take_overflow(), self) {
            (None, _) => Ok(()),
            (Some(Overflow::NoMemory), _) | (Some(Overflow::Bound), Self::Small) => Err(End::Room),
            (Some(Overflow::Bound), _) => Err(End::Memory),
        }
    }
}

impl GrantedRoom {
    fn sizes(&self) -> MutexGuard<'_, Sizes> {
        self.sizes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn grant_for_replies(self: Arc<Self>) -> Grant {
        Grant::new(move |bound| {
            let mut sizes = self.sizes();
            sizes.longest_reply = sizes.longest_reply.max(bound);
            sizes.ask(&self.member)
        })
    }
}

impl Drop for GrantedRoom {
    fn drop(&mut self) {
        if self.sizes().granted_bytes > 0 {
            self.member.allows(0);
        }
    }
}

impl Sizes {
    /// Whether the script may have what it needs now.
    fn ask(&mut self, member: &Grant) -> bool {
        let needed = self.interpreter_bytes + CALL_REPLY_COPIES * self.longest_reply;
        if needed <= self.granted_bytes && self.granted_bytes - needed < RETURNED_BYTES {
            return true;
        }

        let wanted = needed.next_multiple_of(STEP_BYTES);
        let is_granted = member.allows(wanted);
        if is_granted {
            self.granted_bytes = wanted;
        }
        is_granted
    }
}
