//! Chooses one of the members that share a store to take the backups and to write the archives.
//!
//! That member keeps changing one object. Another takes over once the object stays the same, so no clocks are compared. Two may
//! both think that it is their turn for a moment, which only doubles the work.

use std::io;
use std::path::PathBuf;

use quorate_raft::MemberId;

use crate::objects;

/// After this many looks at the same content, a member takes over.
const PATIENCE: u32 = 3;

/// One member's view of the object.
#[derive(Clone)]
pub(super) struct Turn {
    path: PathBuf,
    member: MemberId,
    seen: Vec<u8>,
    unchanged: u32,
}

impl Turn {
    pub(super) fn new(path: PathBuf, member: MemberId) -> Self {
        Self { path, member, seen: Vec::new(), unchanged: 0 }
    }

    /// Reads the object, and returns whether it names this member. Blocks.
    pub(super) fn look(&mut self) -> io::Result<bool> {
        let found = match objects::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            found => found?,
        };
        self.unchanged = if found == self.seen { self.unchanged + 1 } else { 0 };
        self.seen = found;
        Ok(self.is_mine())
    }

    fn is_mine(&self) -> bool {
        self.seen.starts_with(format!("member {} ", self.member).as_bytes())
    }

    /// Keeps the turn, or claims a free one. The next look shows who has written last. Blocks.
    pub(super) fn claim(&self, now_ms: u64) -> io::Result<()> {
        if self.is_mine() || self.seen.is_empty() || self.unchanged >= PATIENCE {
            objects::write(&self.path, format!("member {} at {now_ms}\n", self.member).as_bytes())?;
        }
        Ok(())
    }
}
