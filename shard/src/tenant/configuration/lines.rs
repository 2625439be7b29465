//! The lines of a configuration that concern replicated state, and how two readings of them differ.

use std::collections::BTreeMap;

use quorate_common::acl::{DEFAULT, UserList, digest};
use quorate_common::config::{Id, Settings};
use quorate_keyspace::acl::Definition;
use serde::{Deserialize, Serialize};

/// The name of the line with the password of `default`.
pub(super) const REQUIREPASS: &str = "requirepass";
/// Begins the name of a user's line.
pub(super) const USER: &str = "user ";

/// Lines by their names.
pub(super) type Lines = BTreeMap<String, Line>;

/// A replicated setting, a user, or `requirepass`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Line {
    /// The text of a setting, or the digest of a password or of a user's rules.
    pub(super) value: String,
    /// Whether it stands in the configuration file itself, and not in a flag or in another file.
    pub(super) is_in_file: bool,
}

/// What a member has read from its configuration.
#[derive(Clone)]
pub(super) struct Reading {
    pub(super) lines: Lines,
    /// `None` if the configuration has no users.
    pub(super) users: Option<UserList>,
    has_file: bool,
}

pub(super) fn name_of_user(user: &[u8]) -> String {
    format!("{USER}{}", user.escape_ascii())
}

fn digest_text(secret: &[u8]) -> String {
    String::from_utf8_lossy(&digest(secret)).into_owned()
}

/// The lines of the replicated settings and of `requirepass`, with their present values.
pub(super) fn of_settings(settings: &Settings) -> Lines {
    let mut lines = Lines::new();
    for given in settings.given_for_cluster() {
        if given.name == REQUIREPASS && given.text.is_empty() {
            continue;
        }
        let value = if given.name == REQUIREPASS { digest_text(given.text.as_bytes()) } else { given.text };
        lines.insert(given.name.to_owned(), Line { value, is_in_file: given.is_in_file });
    }
    lines
}

impl Reading {
    pub(super) fn new(settings: &Settings, users: Option<UserList>) -> Self {
        let mut reading = Self { lines: of_settings(settings), users: None, has_file: settings.file().is_some() };
        if let Some(users) = users {
            reading.replace_users(settings, users);
        }
        reading
    }

    pub(super) fn replace_users(&mut self, settings: &Settings, users: UserList) {
        let is_in_file = settings.aclfile().is_none() && settings.is_in_file(Id::User);
        self.lines.retain(|name, _| !name.starts_with(USER));

        for (user, definition) in &users {
            // Every list has `default`, but a file that does not mention it must not undo what commands have set.
            if user != DEFAULT.as_bytes() || *definition != Definition::of_default() {
                let line = Line { value: digest_text(&definition.encode()), is_in_file };
                self.lines.insert(name_of_user(user), line);
            }
        }
        self.users = Some(users);
    }

    /// The names of the lines that were added, changed or removed since the `recorded` ones were read.
    pub(super) fn changed_since(&self, recorded: &Lines) -> Vec<String> {
        let is_new = |name: &String, line: &Line| recorded.get(name).is_none_or(|old| old.value != line.value);
        let new = self.lines.iter().filter(|(name, line)| is_new(name, line));
        let removed = recorded.iter().filter(|(name, line)| self.has_removed(name, line));
        new.chain(removed).map(|(name, _)| name.clone()).collect()
    }

    /// A line counts as removed only if its source was read. Many flags are passed only to the first start, and a
    /// forgotten password must not open the cluster.
    fn has_removed(&self, name: &str, recorded: &Line) -> bool {
        let was_source_read = recorded.is_in_file && self.has_file || name.starts_with(USER) && self.users.is_some();
        let guards_default = name == REQUIREPASS || name.strip_prefix(USER) == Some(DEFAULT);
        was_source_read && !guards_default && !self.lines.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(before: &str, after: &str) -> Vec<String> {
        let read = |text: &str| {
            let (file_text, flag) = text.split_once("--").unwrap_or((text, ""));
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("redis.conf");
            std::fs::write(&file, file_text).unwrap();

            let flags = Vec::from_iter(flag.split_once(' ').map(|(name, value)| (name.to_owned(), value.to_owned())));
            let file = (!file_text.is_empty()).then_some(&*file);
            Reading::new(&Settings::load(file, &flags).unwrap(), None)
        };
        read(after).changed_since(&read(before).lines)
    }

    #[test]
    fn a_line_changes_with_its_value_wherever_it_stands() {
        assert_eq!(changed("change-log yes", "change-log no"), ["change-log"]);
        assert_eq!(changed("timeout 1", "timeout 2\n--requirepass a"), ["requirepass"]);
        assert_eq!(changed("flash-ram 1gb", "timeout 1\n--flash-ram 1024mb"), [""; 0]);
    }

    #[test]
    fn only_a_file_that_is_read_removes_a_line() {
        assert_eq!(changed("change-log yes", "timeout 1"), ["change-log"]);
        assert_eq!(changed("change-log yes", ""), [""; 0]);
        assert_eq!(changed("timeout 1\n--change-log yes", "timeout 1"), [""; 0]);
        assert_eq!(changed("requirepass a", "requirepass \"\""), [""; 0]);
    }
}
