//! What a member's settings say about the whole cluster.

use std::collections::BTreeMap;

use super::settings::Settings;
use super::spec::REPLICATED;
use super::table::Id;

/// Settings that each member has for itself, although clients notice if voters differ in them.
const EQUAL_ON_VOTERS: [Id; 4] =
    [Id::ElectionTimeoutMs, Id::Maxmemory, Id::NotifyKeyspaceEvents, Id::SentinelMasterName];

/// A setting that the file, a flag or CONFIG SET has set.
pub struct GivenSetting {
    /// Its name.
    pub name: &'static str,
    /// Its value, as CONFIG GET shows it.
    pub text: String,
    /// See [`Settings::is_in_file`].
    pub is_in_file: bool,
}

impl Settings {
    /// The group settings with this member's initial values, to bootstrap a group.
    pub fn replicated(&self) -> Vec<(&'static str, String)> {
        let indexes = (0..self.count()).filter(|index| self.spec_at(*index).has(REPLICATED));
        indexes.map(|index| (self.spec_at(index).name, self.text_at(index).to_string())).collect()
    }

    /// The given ones among the settings that a cluster can store.
    pub fn given_for_cluster(&self) -> Vec<GivenSetting> {
        let can_be_stored = |index: usize| {
            self.spec_at(index).has(REPLICATED)
                || [Id::NotifyKeyspaceEvents as usize, Id::Requirepass as usize].contains(&index)
        };
        let given = |index: usize| GivenSetting {
            name: self.spec_at(index).name,
            text: self.text_at(index).to_string(),
            is_in_file: !self.is_by_flag(index),
        };
        (0..self.count()).filter(|index| can_be_stored(*index) && self.is_given(*index)).map(given).collect()
    }

    /// Whether the value comes from the configuration file, or would after CONFIG REWRITE.
    pub fn is_in_file(&self, id: Id) -> bool {
        self.is_given(id as usize) && !self.is_by_flag(id as usize)
    }

    /// The values of the settings in which voters should not differ.
    pub fn equal_on_voters(&self) -> BTreeMap<String, String> {
        let entry = |id: Id| (self.spec_at(id as usize).name.to_owned(), self.text(id).to_string());
        EQUAL_ON_VOTERS.into_iter().map(entry).collect()
    }
}
