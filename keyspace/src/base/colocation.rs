//! A tenant's colocation rules, which put keys with a common prefix into one slot.
//!
//! Invariant: the matching never changes, because it decides where keys are stored.

pub mod advice;

use std::sync::Arc;

use crate::base::error::{CmdError, Corrupt};
use crate::base::hasher::slot_of;
use crate::base::wire::{self, Reader};

const MAX_RULES: usize = 64;
const MAX_RULE_BYTES: usize = 128;

/// Begins the rules in the header of a view. The first byte of a link is lower, and that of a layout higher.
pub(crate) const MARKER: u8 = 0x7f;

/// The bits of a SCAN cursor below the version of the rules.
const POSITION_BITS: u32 = 46;

/// Maps the keys of a tenant to slots. Use it instead of the plain [`slot_of`] wherever a slot locates a key. A clone
/// is cheap.
///
/// A rule is a prefix, in which `*` matches any bytes up to the rule's next byte. The first rule that matches a key
/// decides, and the key has the slot of the matched bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Colocation(Option<Arc<Rules>>);

#[derive(Debug, PartialEq, Eq)]
struct Rules {
    version: u64,
    list: Vec<String>,
    /// The latest expiry of the idempotency records that were stored under earlier rules.
    old_records_until_ms: u64,
}

/// Checks a list of rules.
///
/// # Errors
/// The reason, for an operator.
pub fn check_rules(rules: &[String]) -> Result<(), String> {
    if rules.len() > MAX_RULES {
        return Err(format!("a tenant has at most {MAX_RULES} colocation rules"));
    }
    for rule in rules {
        if !(1..=MAX_RULE_BYTES).contains(&rule.len()) || rule.contains(char::is_control) {
            return Err(format!("a colocation rule has 1 to {MAX_RULE_BYTES} bytes, and no control characters"));
        }
        if rule.ends_with('*') || rule.contains("**") {
            return Err(format!(
                "the colocation rule {rule:?} needs another character after each *, as in bull:*:. A rule is a prefix, so it \
                 needs no * at its end"
            ));
        }
    }
    Ok(())
}

pub(crate) fn put_rules(rules: &[String], out: &mut Vec<u8>) {
    wire::put_len(out, rules.len());
    rules.iter().for_each(|rule| wire::put_bytes(out, rule.as_bytes()));
}

pub(crate) fn read_rules(reader: &mut Reader<'_>) -> Result<Vec<String>, Corrupt> {
    let mut rules = Vec::new();
    for _ in 0..reader.count(1)? {
        rules.push(String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| reader.corrupt("colocation rule"))?);
    }
    Ok(rules)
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
    /// The colocation of a tenant that has never had rules.
    pub const NONE: Self = Self(None);
    /// The reply to a change of the rules unless the primary shard has all keys.
    pub const HAS_SHARDS: CmdError = CmdError::fixed("ERR it has several shards, or buckets are still moving");

    /// The next version, with these rules.
    #[must_use]
    pub fn changed_to(&self, list: Vec<String>, old_records_until_ms: u64) -> Self {
        Self(Some(Arc::new(Rules { version: self.version() + 1, list, old_records_until_ms })))
    }

    /// Until this time, an idempotency record may be in another slot than the key of its command.
    pub(crate) fn old_records_until_ms(&self) -> u64 {
        self.0.as_ref().map_or(0, |rules| rules.old_records_until_ms)
    }

    /// Appends the part of a view's header; nothing if the tenant has never had rules.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        if let Some(rules) = &self.0 {
            out.push(MARKER);
            wire::put_u64(out, rules.version);
            wire::put_u64(out, rules.old_records_until_ms);
            put_rules(&rules.list, out);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        reader.version(MARKER)?;
        let (version, old_records_until_ms) = (reader.u64()?, reader.u64()?);
        if version == 0 {
            return Err(reader.corrupt("version of the colocation rules"));
        }
        Ok(Self(Some(Arc::new(Rules { version, old_records_until_ms, list: read_rules(reader)? }))))
    }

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

    /// Whether a shard with these rules can have returned a cursor.
    pub fn has_cursor(&self, cursor: u64) -> bool {
        cursor == 0 || cursor >> POSITION_BITS == self.cursor_tag()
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

    /// Whether one rule matches the same bytes of all keys that start like this.
    pub fn covers(&self, start: &[u8]) -> bool {
        self.matched(start).is_some() && self.slot_of_prefix(start).is_some()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn with(rules: &[&str]) -> Colocation {
        Colocation::NONE.changed_to(rules.iter().map(|rule| (*rule).to_owned()).collect(), 0)
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let colocation = with(&["bull:flows", "bull:*:", "a*.b"]);
        for (key, hashed) in [
            ("bull:mail:7:logs", "bull:mail:"),
            ("bull:mail:{tag}", "bull:mail:"),
            ("bull:{tag}:7", "tag"),
            ("bull::7", "bull::"),
            ("bull:flows-2:7", "bull:flows"),
            ("bull:mail", "bull:mail"),
            ("ax.b1", "ax.b"),
            // A star does not look for a later dot.
            ("ax.y.b1", "ax.y.b1"),
            ("other{tag}", "tag"),
        ] {
            assert_eq!(colocation.slot_of(key.as_bytes()), slot_of(hashed.as_bytes()), "{key}");
        }
    }

    #[test]
    fn a_prefix_has_a_slot_only_if_no_key_can_match_an_earlier_rule() {
        let colocation = with(&["w:a:", "w:", "{t}x"]);
        let slot = |start: &str| colocation.slot_of_prefix(start.as_bytes());
        assert_eq!([slot("w:a:1"), slot("w:b"), slot("{u}")], ["w:a:", "w:", "u"].map(|s| Some(slot_of(s.as_bytes()))));
        assert_eq!([slot("w:"), slot("w:a"), slot("v"), slot("v{}"), slot("")], [None; 5]);
    }

    #[test]
    fn a_cursor_of_other_rules_restarts_the_scan() {
        let (position, mut earlier) = (16383 << 32 | 7, Colocation::NONE);
        for _ in 0..300 {
            let later = earlier.changed_to(Vec::new(), 0);
            assert!(later.cursor_at(position) < 1 << 53);
            assert_eq!(later.position_of(later.cursor_at(position)), position);
            assert_eq!(later.position_of(earlier.cursor_at(position)), 0);
            assert!(later.has_cursor(later.cursor_at(position)) && !earlier.has_cursor(later.cursor_at(position)));
            earlier = later;
        }
    }
}
