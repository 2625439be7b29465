//! A site shows a change of a key only after all changes of that key which its author had seen.
//!
//! Clients increment the fields of a hash, and each field belongs to one site. So the hash is a vector clock: the value
//! of a field names one write. After each entry, a site must show the causes of each write that it shows. The check
//! knows neither pages nor cursors.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::View;

pub const NAME: &str = "sites keep the causal order of each key";

/// The check covers the keys that begin with this text.
pub const PREFIX: &str = "order:";

/// The values of a hash by field.
type Clock = BTreeMap<String, usize>;

/// The nth field that belongs to a site. It is long, so that a page holds few of them.
pub fn field_of(site: u16, nth: u64) -> String {
    format!("{site}:{nth:x<40}")
}

fn clock_of(shard: &View, key: &str) -> Clock {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let fields = shard.contents(0, key.as_bytes()).into_iter().flat_map(|hash| hash.elements);
    fields.map(|(name, value, _)| (text(&name), text(&value).parse().unwrap_or(0))).collect()
}

/// The writes of all sites of a run.
#[derive(Default)]
pub struct Causes {
    /// For each key and field: what the author showed before each increment.
    seen: BTreeMap<String, BTreeMap<String, Vec<Clock>>>,
    /// Keys with a field of two authors, because a cluster got another id while a request was on its way.
    ambiguous: BTreeSet<String>,
}

impl Causes {
    /// Records a command that a site runs in this state.
    pub fn record(&mut self, site: u16, shard: &View, words: &[&str]) {
        let ["HINCRBY", key, field, _] = *words else { return };
        if !key.starts_with(PREFIX) {
            return;
        }

        if !field.starts_with(&format!("{site}:")) {
            self.ambiguous.insert(key.to_owned());
        }
        self.seen.entry(key.to_owned()).or_default().entry(field.to_owned()).or_default().push(clock_of(shard, key));
    }

    /// Checks the keys that a shard shows after an entry.
    pub fn check(&self, shard: &View) -> Result<(), String> {
        for (key, fields) in self.seen.iter().filter(|(key, _)| !self.ambiguous.contains(*key)) {
            let shown = clock_of(shard, key);
            for (field, value) in &shown {
                let causes = fields.get(field).and_then(|writes| writes.get(value.checked_sub(1)?));
                let causes = causes.ok_or_else(|| format!("{key} has {field} = {value}, which no site has written"))?;

                let missing = causes.iter().find(|(other, least)| shown.get(*other).is_none_or(|found| found < least));
                if let Some((other, least)) = missing {
                    return Err(format!("{key} shows {field} = {value} before {other} = {least}"));
                }
            }
        }
        Ok(())
    }
}
