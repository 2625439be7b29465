//! Reads and changes the items that store the records of an outbox.

use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::outbox::Record;
use crate::state::view::View;

fn revision_of(key: &[u8; 32]) -> u64 {
    u64::from_be_bytes(key.as_chunks().0[0])
}

impl View {
    /// Whether the shard's changes reach the change log through the record transfer. [`View::change_position`] may then
    /// lag behind the keys.
    pub fn has_outbox(&self) -> bool {
        self.outbox.is_some()
    }

    /// The size of the records in the outbox.
    pub fn outbox_bytes(&self) -> u64 {
        self.outbox.map_or(0, |outbox| outbox.bytes)
    }

    /// Whether the record transfer has work here: records, or an outbox that is no longer needed.
    pub fn awaits_relay(&self) -> bool {
        self.outbox.is_some_and(|outbox| outbox.last > outbox.relayed || self.has_whole_tenant())
    }

    pub(crate) fn has_whole_tenant(&self) -> bool {
        self.layout.is_home && !self.layout.is_sharded()
    }

    /// The revision up to which this shard knows that the change log has all records.
    pub fn relayed(&self) -> u64 {
        self.outbox.map_or(0, |outbox| outbox.relayed)
    }

    /// The time of the changes that the last entry has added to the change log.
    pub fn change_time_ms(&self) -> u64 {
        self.outbox.map_or(self.now_ms, |outbox| outbox.time_ms)
    }
}

impl KeyspaceState {
    pub(crate) fn add_to_outbox(&mut self, record: &Record<'_>) {
        let Some(outbox) = &mut self.view.outbox else { return };
        let (value, mut key) = (record.encode(), [0; 32]);
        outbox.last = outbox.last.max(record.order.revision);
        outbox.bytes += (key.len() + value.len()) as u64;
        key[..8].copy_from_slice(&record.order.revision.to_be_bytes());
        key[8..24].copy_from_slice(&record.order.transaction.to_be_bytes());
        key[24..].copy_from_slice(&self.revision.to_be_bytes());
        self.put_system_item(|view| &mut view.outbox_items, &key, &value);
        let is_new = self.outbox_index.insert(key);
        debug_assert!(is_new, "invariant: no record of an outbox replaces another");
    }

    /// Removes the records up to a revision.
    pub(crate) fn trim_outbox(&mut self, revision: u64) {
        while let Some(key) = self.outbox_index.first().copied().filter(|key| revision_of(key) <= revision) {
            self.outbox_index.pop_first();
            let item = self.take_system_item(|view| &mut view.outbox_items, &key);
            debug_assert!(item.is_some(), "invariant: the index of an outbox has only stored records");

            let size = key.len() + item.as_ref().and_then(|item| Some(item.as_str()?.len())).unwrap_or(0);
            if let Some(outbox) = &mut self.view.outbox {
                debug_assert!(
                    outbox.bytes >= size as u64,
                    "invariant: an outbox counts each of its records ({size} of {} bytes)",
                    outbox.bytes
                );
                outbox.bytes = outbox.bytes.saturating_sub(size as u64);
                debug_assert!(
                    outbox.bytes == 0 || !self.outbox_index.is_empty(),
                    "invariant: an empty outbox counts no bytes ({})",
                    outbox.bytes
                );
                outbox.lose(revision_of(&key));
            }
            self.garbage.item(item);
        }
    }

    /// The encoded records up to a revision, or about `limit` bytes of them, and the revision up to which they are
    /// complete.
    pub(crate) fn outbox_records(&self, revision: u64, limit: usize) -> (Vec<u8>, u64) {
        let (mut out, mut last) = (Vec::new(), 0);
        for key in self.outbox_index.iter().take_while(|key| revision_of(key) <= revision) {
            if out.len() >= limit && revision_of(key) > last {
                return (out, revision_of(key) - 1);
            }
            last = revision_of(key);
            if let Some(value) = self.outbox_items.get(self.hasher.hash(key), key).and_then(|item| item.as_str()) {
                out.extend_from_slice(&value.whole());
            }
        }
        (out, revision)
    }
}
