//! CONFIG SET: changes all of the settings or none.

use thiserror::Error;

use super::settings::Settings;
use super::spec::{FIXED, INERT, Kind, PINNED, PROTECTED, REPLICATED, Value};
use super::table::Id;

/// The one setting that belongs to each member until CONFIG SET stores it for the tenant.
pub const EVENTS: &str = "notify-keyspace-events";
/// Invariant: tenants store the positions of these letters.
const EVENT_LETTERS: &str = "Ag$lshzxetdanocKEm";
/// The one replicated setting that is a fraction. Tenants store the bits of its double.
const ERROR_RATE: &str = "bf-error-rate";

/// Why CONFIG SET fails; the texts are Redis'.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SetError {
    /// A name without a value.
    #[error("ERR syntax error")]
    Syntax,
    /// There is no such setting.
    #[error("ERR Unknown option or number of arguments for CONFIG SET - '{0}'")]
    Unknown(String),
    /// The value is invalid, or the setting cannot change.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - {problem}")]
    Failed {
        /// The setting.
        name: String,
        /// The problem.
        problem: String,
    },
}

/// A validated change that has not been applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    local: Vec<(usize, Value)>,
    replicated: Vec<(&'static str, String)>,
}

impl Change {
    /// The group settings in the change. They change on all members through the log: propose them first, and call
    /// [`Settings::apply`] for the rest once they are committed.
    pub fn replicated(&self) -> &[(&'static str, String)] {
        &self.replicated
    }
}

impl Settings {
    /// Validates a CONFIG SET without changing anything.
    pub fn plan(&self, pairs: &[(&[u8], &[u8])]) -> Result<Change, SetError> {
        let mut found: Vec<usize> = Vec::with_capacity(pairs.len());
        let mut refused = None;
        // Like Redis, report an unknown name before any other error.
        for (name, _) in pairs {
            let index = std::str::from_utf8(name).ok().and_then(|name| self.index(name));
            let Some(index) = index else {
                return Err(SetError::Unknown(String::from_utf8_lossy(name).into_owned()));
            };
            if refused.is_none() {
                let problem = self.refusal(index).or(found.contains(&index).then_some("duplicate parameter"));
                refused = problem.map(|problem| SetError::Failed {
                    name: String::from_utf8_lossy(name).into_owned(),
                    problem: problem.to_owned(),
                });
            }
            found.push(index);
        }
        if let Some(error) = refused {
            return Err(error);
        }
        let mut change = Change::default();
        for (index, (_, wished)) in found.into_iter().zip(pairs) {
            let spec = self.spec_at(index);
            let failed = |problem: String| SetError::Failed { name: spec.name.to_owned(), problem };
            let wished = std::str::from_utf8(wished).map_err(|_| failed("argument must be text".to_owned()))?;
            if spec.has(PINNED) {
                // Redis can change some of these, so its validation comes first.
                self.check_pinned(index, wished).map_err(failed)?;
                continue;
            }
            let value = spec.read(&self.text_at(index), wished).map_err(failed)?;
            if spec.name == EVENTS {
                change.replicated.push((spec.name, value.text.clone()));
            }
            if spec.has(REPLICATED) {
                change.replicated.push((spec.name, value.text));
            } else {
                change.local.push((index, value));
            }
        }
        Ok(change)
    }

    /// Runs `update` now, and whenever one of these settings changes.
    pub fn follow(&self, ids: &[Id], update: impl Fn(&Settings) + Clone + Send + Sync + 'static) {
        update(self);
        for id in ids {
            let update = update.clone();
            self.on_change(*id, move |settings| {
                update(settings);
                Ok(())
            });
        }
    }

    /// Why this setting can never change.
    fn refusal(&self, index: usize) -> Option<&'static str> {
        let spec = self.spec_at(index);
        if spec.has(FIXED) {
            return Some("can't set immutable config");
        }
        if spec.has(PROTECTED) {
            return Some("can't set protected config");
        }
        None
    }

    /// A setting that is fixed at run time may be set to its current value.
    fn check_pinned(&self, index: usize, wished: &str) -> Result<(), String> {
        let shown = self.shown(index);
        if shown == wished || self.spec_at(index).read(&self.text_at(index), wished)?.text == shown {
            return Ok(());
        }
        Err("can't set immutable config".to_owned())
    }

    /// Applies the member's own settings of a change. If a hook fails, everything is restored.
    pub fn apply(&self, change: &Change) -> Result<(), SetError> {
        let _one_at_a_time = self.inner.changing.lock();
        let before: Vec<(usize, Value)> =
            change.local.iter().map(|(index, _)| (*index, self.value_at(*index))).collect();
        let not_given: Vec<usize> =
            before.iter().map(|(index, _)| *index).filter(|index| !self.is_given(*index)).collect();
        for (index, value) in &change.local {
            self.store(*index, value.clone());
        }
        for (index, _) in &change.local {
            if let Err(problem) = self.hooks_of(*index).iter().try_for_each(|hook| hook(self)) {
                for (index, value) in &before {
                    self.store(*index, value.clone());
                }
                not_given.iter().for_each(|index| self.mark_not_given(*index));
                // Restore the hooks that have accepted the new values. They cannot fail for the old ones.
                for (index, _) in &before {
                    self.hooks_of(*index).iter().for_each(|hook| drop(hook(self)));
                }
                return Err(SetError::Failed { name: self.spec_at(*index).name.to_owned(), problem });
            }
        }
        for ((index, value), (_, old)) in change.local.iter().zip(&before) {
            let spec = self.spec_at(*index);
            if spec.has(INERT) && value != old && self.inner.change_lines.admits() {
                tracing::info!(
                    setting = spec.name,
                    "CONFIG SET has changed a Redis setting that has no effect in Quorate"
                );
            }
        }
        Ok(())
    }

    /// The number that the group stores for a valid value of a setting.
    pub fn replicated_number(&self, name: &str, value: &str) -> Option<i64> {
        if name == EVENTS {
            return Some(
                EVENT_LETTERS
                    .chars()
                    .zip(1..)
                    .fold(1, |all, (letter, bit)| all | i64::from(value.contains(letter)) << bit),
            );
        }

        let value = self.spec_at(self.index(name)?).kind.read(value, value).ok()?;
        if name == ERROR_RATE {
            return Some(value.text.parse::<f64>().ok()?.to_bits().cast_signed());
        }
        Some(value.number)
    }

    /// The reverse of [`Settings::replicated_number`].
    pub fn replicated_text(&self, name: &str, number: i64) -> String {
        if name == EVENTS {
            return EVENT_LETTERS
                .chars()
                .zip(1..)
                .filter(|(_, bit)| number >> bit & 1 == 1)
                .map(|(letter, _)| letter)
                .collect();
        }
        if name == ERROR_RATE {
            return f64::from_bits(number.cast_unsigned()).to_string();
        }

        let word = self.index(name).and_then(|index| match self.spec_at(index).kind {
            Kind::Enum(words) => words.get(usize::try_from(number).ok()?),
            Kind::Bool => Some(if number == 0 { &"no" } else { &"yes" }),
            _ => None,
        });
        word.map_or_else(|| number.to_string(), |word| (*word).to_owned())
    }

    /// Applies a group setting from the log. Ignores names and values that this version does not know, because a newer
    /// member may have written them. Returns whether it was applied.
    pub fn set_replicated(&self, name: &str, value: &str) -> bool {
        let Some(index) = self.index(name).filter(|index| self.spec_at(*index).has(REPLICATED) || name == EVENTS)
        else {
            return false;
        };
        let Ok(value) = self.spec_at(index).read(&self.text_at(index), value) else {
            return false;
        };
        // All settings are copied when one has changed.
        if *value.text != *self.text_at(index) {
            self.store(index, value);
            self.hooks_of(index).iter().for_each(|hook| drop(hook(self)));
        }
        true
    }
}
