//! A tenant's colocation rules, which put keys with a common prefix into one slot.
//!
//! Invariant: the matching never changes, because it decides where keys are stored.

use std::sync::Arc;

use crate::base::hasher::slot_of;

/// The bits of a SCAN cursor below the version of the rules.
const POSITION_BITS: u32 = 46;

/// Maps the keys of a tenant to slots. Use it instead of the plain [`slot_of`] wherever a slot locates a key. A clone is cheap.
///
/// A rule is a prefix, in which `*` matches any bytes up to the rule's next byte. The first rule that matches a key decides, and
/// the key has the slot of the matched bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Colocation(Option<Arc<Rules>>);

#[derive(Debug, PartialEq, Eq)]
struct Rules {
    version: u64,
    list: Vec<String>,
}

/// How a rule matches the start of a key.
enum Match {
    /// It matches this many bytes.
    Yes(usize),
    No,
    /// The bytes end before the rule does.
    Incomplete,
}

fn apply(rule: &[u8], key: &[u8]) -> Match {
    let (mut at, mut skips) = (0, false);
    for expected in rule {
        if *expected == b'*' {
            skips = true;
            continue;
        }
        if std::mem::take(&mut skips) {
            at += key[at..].iter().take_while(|byte| *byte != expected).count();
        }
        match key.get(at) {
            Some(byte) if byte == expected => at += 1,
            Some(_) => return Match::No,
            None => return Match::Incomplete,
        }
    }
    Match::Yes(at)
}

impl Colocation {
    /// That of a tenant that has never had rules.
    pub const NONE: Self = Self(None);

    /// The rules, in their order.
    #[inline]
    pub fn rules(&self) -> &[String] {
        self.0.as_ref().map_or(&[], |rules| &rules.list)
    }

    /// The number of times that the rules have changed.
    #[inline]
    pub fn version(&self) -> u64 {
        self.0.as_ref().map_or(0, |rules| rules.version)
    }

    /// The slot of a key.
    #[inline]
    pub fn slot_of(&self, key: &[u8]) -> u16 {
        slot_of(if self.0.is_some() { self.matched(key).unwrap_or(key) } else { key })
    }

    /// The start of a key that the first matching rule matches, if there is such a rule.
    #[inline(never)]
    pub fn matched<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        self.rules().iter().find_map(|rule| match apply(rule.as_bytes(), key) {
            Match::Yes(len) => Some(&key[..len]),
            Match::No | Match::Incomplete => None,
        })
    }

    /// The cursor of SCAN for a position: a slot in bits 32 to 45, and a hash below. Position 0 is the cursor 0.
    pub fn cursor_at(&self, position: u64) -> u64 {
        if position == 0 { 0 } else { self.cursor_tag() << POSITION_BITS | position }
    }

    /// The inverse of [`Colocation::cursor_at`]. A cursor from other rules restarts the scan, because keys have moved.
    pub fn position_of(&self, cursor: u64) -> u64 {
        match self.cursor_tag() {
            0 => cursor,
            tag if tag == cursor >> POSITION_BITS => cursor & ((1 << POSITION_BITS) - 1),
            _ => 0,
        }
    }

    /// Seven bits, so that a cursor fits into the double of a JavaScript or Lua client.
    fn cursor_tag(&self) -> u64 {
        self.version().checked_sub(1).map_or(0, |earlier| earlier % 127 + 1)
    }

    /// The keys by which a script is routed, locked and confined. They differ from its KEYS only under a rule.
    pub(crate) fn keys_of_script<'a>(&self, keys: &[&'a [u8]], argv: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let matches = |key: &&[u8]| self.matched(key).is_some();
        if keys.is_empty() {
            return argv.iter().copied().find(matches).into_iter().collect();
        }
        // BullMQ passes an empty string in place of an optional key.
        let has_placeholder = keys.iter().any(|key| key.is_empty()) && keys.iter().any(matches);
        keys.iter().copied().filter(|key| !has_placeholder || !key.is_empty()).collect()
    }

    /// The slot of all keys that start with these bytes, if a rule or a hash tag gives them the same one.
    pub(crate) fn slot_of_prefix(&self, start: &[u8]) -> Option<u16> {
        for rule in self.rules() {
            match apply(rule.as_bytes(), start) {
                Match::Yes(len) => return Some(slot_of(&start[..len])),
                Match::Incomplete => return None,
                Match::No => {}
            }
        }
        let tag = start.splitn(2, |byte| *byte == b'{').nth(1)?;
        (tag.iter().position(|byte| *byte == b'}')? > 0).then(|| slot_of(start))
    }
}
