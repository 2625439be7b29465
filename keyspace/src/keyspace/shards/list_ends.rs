//! Lets commands such as LMOVE gather (`gathering.rs`) without a copy of their whole lists.
//!
//! N such commands can reach only N elements at each end of a list. So a lock with [`ShardLock::list_ends`] returns an
//! *excerpt* of a longer list: these elements, with a marker between them. The coordinator runs the commands on it as
//! on any copy. At the commit, the list's own shard replaces its ends by the elements on each side of the marker.
//!
//! The marker is the id of the transaction: a random number that is drawn after all elements were stored.

use crate::cx::WriteCx;
use crate::effects::Event;
use crate::item::{Head, Item};
use crate::sequence::Text;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::trie::Keyed;
use crate::types::list::{End, List, ListLimits};
use crate::types::value::ValueRef;

/// The copy of an item for a transaction whose commands reach `ends` elements at each end of a list.
pub(in crate::keyspace) fn excerpt(item: &Item, id: TransactionId, ends: usize) -> Item {
    let head = Head { note: 0, expire_at: item.last_expiry(), ..item.head() };
    let ValueRef::List(list) = item.value() else {
        // The commands only fail on another type, so its value does not matter.
        return Item::string(head, item.key(), b"");
    };
    if list.len() <= 2 * ends {
        return item.clone();
    }

    let mut excerpt = List::default();
    list.range(..ends).for_each(|element| excerpt.append(element));
    excerpt.append(Text::new(&id.to_le_bytes()));
    list.range(list.len() - ends..).for_each(|element| excerpt.append(element));
    Item::object(head, item.key(), excerpt.into())
}

/// Whether the [`excerpt`] of an item lacks some of its value.
pub(super) fn is_copy_partial(item: &Item, ends: usize) -> bool {
    !matches!(item.value(), ValueRef::List(list) if list.len() <= 2 * ends)
}

impl KeyspaceState {
    /// The number of elements that excerpts keep of each end. A site needs one more: a push derives its position from
    /// its neighbour.
    pub(super) fn list_ends_of(&self, lock: &ShardLock<'_>) -> Option<usize> {
        lock.list_ends.map(|ends| usize::from(ends) + usize::from(self.sites.is_some()))
    }

    /// Applies a changed copy to its list. Returns false if the copy is no excerpt, but a whole value.
    pub(super) fn install_ends(&mut self, db: u16, copy: &Item, id: TransactionId, ends: usize) -> bool {
        let ValueRef::List(excerpt) = copy.value() else { return false };
        let elements: Vec<Vec<u8>> = excerpt.range(..).map(|element| element.to_vec()).collect();
        let Some(marker) = elements.iter().position(|element| *element == id.to_le_bytes()) else { return false };

        // Each push adds an element further out, so the left side is pushed from the marker outwards.
        let left: Vec<&[u8]> = elements[..marker].iter().rev().map(Vec::as_slice).collect();
        let right: Vec<&[u8]> = elements[marker + 1..].iter().map(Vec::as_slice).collect();

        let now_ms = self.now_ms;
        let cx = &mut WriteCx::new(self, now_ms, db);
        let limits = ListLimits::new(cx.group());
        let replace_ends = |list: &mut List| {
            for (end, new) in [(End::Left, &left), (End::Right, &right)] {
                for _ in 0..ends {
                    _ = list.pop(end, limits, |_| ());
                }
                list.push(end, new, limits);
            }
        };

        // The list exists: it is locked, and the coordinator has found it unexpired at the same time.
        _ = cx.edit(copy.key(), Event::NONE, replace_ends);

        // At a site, the coordinator has recorded the cells, so this edit must not record them again.
        self.touches.keys.clear();
        true
    }
}
