//! Cached scripts and function libraries, which EVALSHA and FCALL look up.
//!
//! They are replicated state, so that every member finds them, also after a restart. Like the waiting calls, they are a
//! trie of items ([`View::scripts`]). The first byte of a key says what the item is:
//!
//! * a script: its SHA-1 follows; the value is a [`Kept`] and the source;
//! * a library: its name follows; the value is the source;
//! * a function: its name follows in lower case; the value is the name of its library;
//! * a search index or an alias: see [`definitions`](crate::state::definitions);
//! * all rules of event streams: see [`rules`](crate::state::events::rules).
//!
//! [`ScriptUse`] is derived from these items: it finds the scripts to evict, and sums up the definitions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::base::error::Corrupt;
use crate::base::settings::Setting;
use crate::item::Item;
use crate::state::db::Slot;
use crate::state::events::rules::Rules;
use crate::state::view::View;
use crate::trie::Keyed;

pub(super) const SCRIPT: u8 = b's';
pub(super) const LIBRARY: u8 = b'l';
pub(super) const FUNCTION: u8 = b'f';
pub(in crate::state) const INDEX: u8 = b'i';
pub(in crate::state) const ALIAS: u8 = b'a';
pub(in crate::state) const EVENT_RULES: u8 = b'e';

/// How many scripts EVAL keeps, as in Redis, and how many bytes. The least recently run scripts are evicted.
const EVAL_SCRIPTS: usize = 500;
pub(super) const EVAL_BYTES: usize = 16 << 20;
/// Approximate memory of an item in addition to its key and its value.
pub(crate) const ITEM_HEAD: usize = 100;

/// How long a script stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// Until others take its place: EVAL has added it.
    ForNow = 0,
    /// Until SCRIPT FLUSH: SCRIPT LOAD has added it.
    UntilFlush = 1,
}

pub(in crate::state) fn key_of(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

/// The key of the script with this SHA-1, in hexadecimal digits of any case.
fn script_key(sha1: &[u8]) -> Option<[u8; 41]> {
    let mut key = [SCRIPT; 41];
    key[1..].copy_from_slice(sha1.as_array::<40>()?);
    key.make_ascii_lowercase();
    Some(key)
}

/// The memory that all items take, and the scripts that can be evicted by order of arrival.
#[derive(Default)]
pub(crate) struct ScriptUse {
    evictable: BTreeMap<u64, Item>,
    eval_bytes: usize,
    pub(super) loaded_bytes: usize,
    definitions: DefinitionSum,
    pub(in crate::state) event_rules: Rules,
}

/// The items of search indexes and aliases.
#[derive(Clone, Copy, Default)]
pub(crate) struct DefinitionSum {
    pub(crate) count: usize,
    /// The sum of their digests. It shows the indexer that they have changed, however that has happened.
    pub(crate) digest: u64,
}

/// The digest of an item, if it is an index or an alias.
fn definition_digest(item: &Item) -> Option<u64> {
    let value = item.as_str().filter(|_| matches!(item.key().first(), Some(&(INDEX | ALIAS))))?;
    Some(xxh3_64_with_seed(&value.whole(), xxh3_64(item.key())))
}

impl ScriptUse {
    /// Builds the index.
    pub(crate) fn of(items: &Slot) -> Result<Self, Corrupt> {
        let mut index = Self::default();
        for (_, item) in items.iter() {
            let has_kind =
                matches!(item.key().first(), Some(&(SCRIPT | LIBRARY | FUNCTION | INDEX | ALIAS | EVENT_RULES)));
            let known = has_kind && item.as_str().is_some();
            if !known || item.key()[0] == SCRIPT && kept(item).is_none() {
                return Err(Corrupt::Bytes { what: "script", why: "unknown kind" });
            }
            if item.key() == [EVENT_RULES] {
                Rules::of(item)?;
            }
            index.add(item);
        }
        Ok(index)
    }

    pub(super) fn add(&mut self, item: &Item) {
        if item.key() == [EVENT_RULES] {
            self.event_rules = Rules::of(item).expect("invariant: stored rules are valid");
        }
        if let Some(digest) = definition_digest(item) {
            self.definitions.count += 1;
            self.definitions.digest = self.definitions.digest.wrapping_add(digest);
        }

        if kept(item) == Some(Kept::ForNow) {
            self.eval_bytes += weight(item);
            self.evictable.insert(item.revision(), item.clone());
        } else {
            self.loaded_bytes += weight(item);
        }
    }

    pub(super) fn remove(&mut self, item: &Item) {
        if let Some(digest) = definition_digest(item) {
            self.definitions.count -= 1;
            self.definitions.digest = self.definitions.digest.wrapping_sub(digest);
        }

        if self.evictable.remove(&item.revision()).is_some() {
            self.eval_bytes -= weight(item);
        } else {
            self.loaded_bytes -= weight(item);
        }
    }

    #[inline]
    pub(crate) fn definitions(&self) -> DefinitionSum {
        self.definitions
    }

    /// The size of all scripts, libraries and definitions.
    pub(crate) fn bytes(&self) -> u64 {
        (self.eval_bytes + self.loaded_bytes) as u64
    }

    /// Whether a script is among the next to be evicted.
    pub(super) fn is_old(&self, item: &Item) -> bool {
        let is_crowded = self.evictable.len() > EVAL_SCRIPTS / 2;
        is_crowded && self.evictable.keys().take(EVAL_SCRIPTS / 4).any(|revision| *revision == item.revision())
    }

    /// The script to evict next, if there are too many.
    pub(super) fn excess(&self) -> Option<Item> {
        let too_many = self.evictable.len() > EVAL_SCRIPTS || self.eval_bytes > EVAL_BYTES;
        self.evictable.first_key_value().filter(|_| too_many).map(|(_, item)| item.clone())
    }
}

fn weight(item: &Item) -> usize {
    item.key().len() + item.as_str().map_or(0, |value| value.len()) + ITEM_HEAD
}

/// How long a script stays; `None` if the item is no script.
pub(super) fn kept(item: &Item) -> Option<Kept> {
    let value = item.as_str().filter(|_| item.key().first() == Some(&SCRIPT))?;
    match value.range(0, 1).first()? {
        0 => Some(Kept::ForNow),
        1 => Some(Kept::UntilFlush),
        _ => None,
    }
}

fn source(item: &Item) -> Option<Cow<'_, [u8]>> {
    let value = item.as_str()?;
    Some(value.range(1, value.len()))
}

impl View {
    /// `script-work-limit` in units of the interpreter's budget, which are about microseconds.
    pub(crate) fn script_work_limit(&self) -> u64 {
        (self.settings.limit(Setting::ScriptWorkLimit) as u64).saturating_mul(1000)
    }

    pub(in crate::state) fn system_item(&self, kind: u8, name: &[u8]) -> Option<&Item> {
        let key = key_of(kind, name);
        self.scripts.get(self.hasher.hash(&key), &key)
    }

    pub(in crate::state) fn items_of(&self, kind: u8) -> impl Iterator<Item = &Item> {
        self.scripts.iter().map(|(_, item)| item).filter(move |item| item.key().first() == Some(&kind))
    }

    /// The item of a cached script by its SHA-1, in hexadecimal digits of any case.
    pub(super) fn script_item(&self, sha1: &[u8]) -> Option<&Item> {
        let key = script_key(sha1)?;
        self.scripts.get(self.hasher.hash(&key), &key)
    }

    /// The source of that script.
    pub(crate) fn script(&self, sha1: &[u8]) -> Option<Cow<'_, [u8]>> {
        source(self.script_item(sha1)?)
    }

    /// The source of the script with this digest, and whether it stays until SCRIPT FLUSH.
    pub(crate) fn script_and_permanence(&self, sha1: &[u8]) -> Option<(Cow<'_, [u8]>, bool)> {
        let value = self.script_item(sha1)?.as_str()?;
        let is_permanent = value.range(0, 1).first() == Some(&(Kept::UntilFlush as u8));
        Some((value.range(1, value.len()), is_permanent))
    }

    /// Whether a script is cached.
    pub fn has_script(&self, sha1: &str) -> bool {
        self.system_item(SCRIPT, sha1.as_bytes()).is_some()
    }

    /// The source of a library.
    pub fn library(&self, name: &[u8]) -> Option<Cow<'_, [u8]>> {
        Some(self.system_item(LIBRARY, name)?.as_str()?.whole())
    }

    /// The name of the library with this function, whose name can be in any case.
    pub(crate) fn library_of(&self, function: &[u8]) -> Option<Cow<'_, [u8]>> {
        Some(self.system_item(FUNCTION, &function.to_ascii_lowercase())?.as_str()?.whole())
    }

    /// The sources of all libraries, in the order of their names.
    pub(crate) fn libraries(&self) -> Vec<Cow<'_, [u8]>> {
        let mut found: Vec<_> = self.items_of(LIBRARY).collect();
        found.sort_by(|one, other| one.key().cmp(other.key()));
        found.into_iter().filter_map(|item| Some(item.as_str()?.whole())).collect()
    }

    /// The number of cached scripts, of libraries and of functions, then the approximate memory in bytes of the
    /// scripts, and of the libraries with their functions.
    pub fn script_counts(&self) -> [usize; 5] {
        let mut counts = [0; 5];
        for (_, item) in self.scripts.iter() {
            let kind = [SCRIPT, LIBRARY, FUNCTION].iter().position(|kind| item.key().first() == Some(kind));
            let Some(kind) = kind else { continue };
            counts[kind] += 1;
            counts[if kind == 0 { 3 } else { 4 }] += weight(item);
        }
        counts
    }
}
