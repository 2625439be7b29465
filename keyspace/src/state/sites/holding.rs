//! Adds and drops the [parts](super::held) that a site holds back.

use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::held::{ChainId, PartId, name_of, read_name};
use crate::trie::Keyed;

impl KeyspaceState {
    /// The page of a part. `None` if it was merged already.
    pub(crate) fn held_page(&self, chain: ChainId, part: PartId) -> Option<Vec<u8>> {
        let name = name_of(chain, part);
        let page = self.held.items.get(self.hasher.hash(&name), &name)?.as_str()?.whole().into_owned();
        (!page.is_empty()).then_some(page)
    }

    /// The size of the parts that [`Self::hold_part`] keeps besides this one.
    pub(crate) fn held_bytes_besides(&self, chain: ChainId, part: PartId) -> u64 {
        let is_replaced =
            |name: &[u8]| read_name(name).is_some_and(|(of, other)| of == chain && other.index >= part.index);
        let replaced = self.held.items.iter().filter(|(_, item)| is_replaced(item.key()));
        self.held.bytes - replaced.filter_map(|(_, item)| Some(item.as_str()?.len() as u64)).sum::<u64>()
    }

    /// Makes a page the end of its chain, which must have the parts before it. A repeated page changes nothing.
    pub(crate) fn hold_part(&mut self, chain: ChainId, part: PartId, page: &[u8]) {
        if self.held.up_to(chain, part).is_none() {
            self.drop_parts(|of, other| of == chain && other.index >= part.index);
            self.put_system_item(|view| &mut view.held.items, &name_of(chain, part), page);
            self.view.held.bytes += page.len() as u64;
        }
    }

    /// Frees the pages of a chain after the merge of these parts. Their names stay, because a sender that has lost the
    /// reply continues the chain. Otherwise it would begin anew, and might time out in the same way each time.
    pub(crate) fn empty_parts(&mut self, chain: ChainId, merged: &[PartId]) {
        self.drop_parts(|of, _| of == chain);
        for part in merged {
            self.put_system_item(|view| &mut view.held.items, &name_of(chain, *part), &[]);
        }
    }

    /// Drops some parts. The caller must leave no gap in a chain.
    pub(crate) fn drop_parts(&mut self, is_unwanted: impl Fn(ChainId, PartId) -> bool) {
        let unwanted = Vec::from_iter(self.held.ids().filter(|(chain, part)| is_unwanted(*chain, *part)));
        for (chain, part) in unwanted {
            let item = self.take_system_item(|view| &mut view.held.items, &name_of(chain, part));
            self.view.held.bytes -= item.as_ref().and_then(|item| Some(item.as_str()?.len() as u64)).unwrap_or(0);
            self.garbage.item(item);
        }
    }
}
