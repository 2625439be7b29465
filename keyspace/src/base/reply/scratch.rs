//! Bounds the memory that a command takes to compute its result, such as the members of a union before they are sorted.
//! That can be several times the size of the reply.

use super::{Grant, Overflow, ReplyBuf, Storage};
use crate::base::level::{self, Level};

/// A command may take this much without asking.
const FREE_BYTES: usize = 4 << 20;
/// A command that grows asks for this much more than it needs, so that it does not ask for each element.
const STEP_BYTES: usize = 1 << 20;

/// Who decides about further memory.
enum ScratchLimit {
    None,
    /// The budget of an entry allows this many bytes.
    Bytes(usize),
    /// The member decides. The grant gets each increase.
    Steps(Grant),
    /// The member decides. The grant gets the total, on top of these bytes.
    Total(Grant, usize),
}

/// The working memory of one command.
pub(crate) struct Scratch {
    limit: ScratchLimit,
    allowed_bytes: usize,
    is_refused: bool,
}

impl Scratch {
    /// For a write, whose entry has this much of its budget left. The budget is at most half of the free memory, and
    /// the command frees most of this memory before it builds its result.
    pub(crate) fn of_write(budget_left: u64, level: Level) -> Self {
        if level < level::CHARGED_SCRIPTS {
            return Self::new(ScratchLimit::None);
        }
        let most = budget_left.saturating_add(budget_left / 2);
        Self::new(ScratchLimit::Bytes(usize::try_from(most).unwrap_or(usize::MAX)))
    }

    fn new(limit: ScratchLimit) -> Self {
        Self { limit, allowed_bytes: FREE_BYTES, is_refused: false }
    }

    /// Whether the command may hold this many bytes in total. Otherwise it must end without a result.
    #[inline]
    pub(crate) fn may_hold(&mut self, bytes: usize) -> bool {
        bytes <= self.allowed_bytes || self.ask(bytes)
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    #[cold]
    fn ask(&mut self, bytes: usize) -> bool {
        let wanted = bytes.saturating_add(STEP_BYTES);
        let is_allowed = match &self.limit {
            ScratchLimit::None => true,
            ScratchLimit::Bytes(most) => wanted <= *most,
            ScratchLimit::Steps(grant) => grant.allows(wanted - self.allowed_bytes),
            ScratchLimit::Total(grant, others) => grant.allows(wanted.saturating_add(*others)),
        };

        if is_allowed {
            self.allowed_bytes = wanted;
        } else {
            self.is_refused = true;
        }
        is_allowed
    }
}

impl ReplyBuf {
    /// The working memory of a read, which has the same limit as its reply.
    pub(crate) fn scratch(&self, level: Level) -> Scratch {
        Scratch::new(match &self.storage {
            Storage::Pieces(grant) => ScratchLimit::Steps(grant.clone()),
            Storage::Growing(grant) => ScratchLimit::Total(grant.clone(), self.bound),
            // The read may be part of an entry, whose result must not change at released levels.
            Storage::Whole | Storage::Count if level < level::CHARGED_SCRIPTS => ScratchLimit::None,
            // A bound leaves room for copies of the reply, which do not exist yet.
            Storage::Whole | Storage::Count => {
                ScratchLimit::Bytes(self.bound.saturating_sub(self.written()).saturating_mul(2))
            }
        })
    }

    /// Ends a read whose working memory was refused, like one whose reply is too long.
    pub(crate) fn refuse_scratch(&mut self) {
        self.overflow = Some(match self.storage {
            Storage::Pieces(_) | Storage::Growing(_) => Overflow::NoMemory,
            Storage::Whole | Storage::Count => Overflow::Bound,
        });
    }
}
