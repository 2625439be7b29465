//! Checks the watched keys and the conditions of a transaction, before its first command runs.

use crate::base::condition::Condition;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::{Moment, ReadCx};
use crate::entry::{Commands, Watch};
use crate::item::{Item, NEVER};
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::value::Variant;

/// Set in a watched revision that ignores changes to the consumer groups of a stream. Without it, every change counts.
const WITHOUT_GROUPS: u64 = 1 << 63;

const WRONG_TYPE: CmdError = CmdError::fixed(
    "EXECABORT Transaction discarded because of: WRONGTYPE Operation against a key holding the wrong kind of value",
);

/// Why a transaction must not run.
#[derive(Clone, Copy)]
pub(crate) enum Unmet {
    /// A watched key has changed, or a condition is false.
    False,
    /// A condition compares a value that is no string.
    WrongType,
}

impl Unmet {
    /// Writes the reply to the transaction.
    pub(crate) fn reply(self, out: &mut ReplyBuf) {
        match self {
            Self::False => out.null_array(),
            Self::WrongType => out.fail(&WRONG_TYPE),
        }
    }
}

impl View {
    /// The revision of a key for WATCH; 0 if it does not exist, and so needs a [mark](crate::watches).
    pub fn revision_of(&self, moment: &Moment, db: u16, key: &[u8]) -> u64 {
        self.peek(moment, db, key).map_or(0, |item| self.watched_revision(db, item))
    }

    /// The revision of the last change to a key, or of the arrival of its database if that was later.
    pub(crate) fn changed_at(&self, db: u16, item: &Item) -> u64 {
        item.revision().max(self.replaced_at(db))
    }

    fn watched_revision(&self, db: u16, item: &Item) -> u64 {
        // The type is known without loading the value from flash.
        let ignores_groups = self.level() >= level::NEWER_OPTIONS && item.type_name() == "stream";
        match ignores_groups.then(|| item.value()).and_then(Stream::from_ref) {
            Some(stream) => stream.watched_revision(item.revision()).max(self.replaced_at(db)) | WITHOUT_GROUPS,
            None => self.changed_at(db, item),
        }
    }

    /// Reads all watched keys and conditions of a unit, and returns the first that is unmet. It looks at the other keys
    /// too, because a read across shards probes them in this way.
    #[inline]
    pub(crate) fn first_unmet(&self, moment: &Moment, commands: &mut Commands<'_>) -> Result<Option<Unmet>, Corrupt> {
        let mut first = None;
        while let Some((db, key, condition)) = commands.next_watch()? {
            first = first.or(self.check(moment, db, key, condition).err());
        }
        Ok(first)
    }

    /// When the first of a unit's watched keys and keys with conditions expires, if they exist at this moment.
    pub(crate) fn first_watched_expiry(&self, moment: &Moment, mut commands: Commands<'_>) -> Result<u64, Corrupt> {
        let mut first = NEVER;
        while let Some((db, key, _)) = commands.next_watch()? {
            first = first.min(self.peek(moment, db, key).map_or(NEVER, Item::last_expiry));
        }
        Ok(first)
    }

    /// Like [`View::first_unmet`], for a transaction that is not encoded.
    pub(crate) fn first_unmet_of(&self, moment: &Moment, watches: &[Watch]) -> Option<Unmet> {
        watches.iter().find_map(|watch| {
            let (key, condition) = Condition::decode(&watch.key, watch.revision);
            self.check(moment, watch.db, key, condition).err()
        })
    }

    fn check(&self, moment: &Moment, db: u16, key: &[u8], condition: Condition<'_>) -> Result<(), Unmet> {
        let item = self.peek(moment, db, key);
        let equals = |value: &[u8]| match item {
            Some(item) => item.as_str().map(|string| string.equals(value)).ok_or(Unmet::WrongType),
            None => Ok(false),
        };

        let holds = match condition {
            // For MIGRATE every change counts, also in a stream.
            Condition::Unchanged(revision) if revision & WITHOUT_GROUPS == 0 => {
                item.map_or(0, |item| self.changed_at(db, item)) == revision
            }
            Condition::Unchanged(revision) => item.map_or(0, |item| self.watched_revision(db, item)) == revision,
            Condition::StillMissing(since) => item.is_none() && self.missing_since(db, key) == Some(since),
            Condition::HasRevision(revision) => item.map_or(0, |item| self.shown_revision(db, item)) == revision,
            Condition::Exists => item.is_some(),
            Condition::Equals(value) => equals(value)?,
            Condition::Differs(value) => !equals(value)?,
        };
        if holds { Ok(()) } else { Err(Unmet::False) }
    }

    /// The item of a key, without counting a hit or a miss.
    pub(crate) fn peek<'a>(&'a self, moment: &'a Moment, db: u16, key: &[u8]) -> Option<&'a Item> {
        (db < self.databases()).then(|| ReadCx::at(self, moment, moment.seed, db).peek(key)).flatten()
    }
}
