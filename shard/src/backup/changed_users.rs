//! The users that were changed or removed between a backup and the point in time of a restore.
//!
//! The change log has only their names. Their definitions in the backup may have revoked passwords and permissions, so
//! a restore disables them.

use std::collections::BTreeSet;

use quorate_keyspace::acl::Passwords;
use quorate_keyspace::base::resp::read_command;
use quorate_keyspace::entry::encode_users_unit;
use quorate_keyspace::{Admission, CHANGED_USER, Keyspace, UserChange, View};

use super::changes::apply_unit;
use crate::shard::changes::Record;

/// Their names.
#[derive(Default)]
pub struct ChangedUsers(BTreeSet<Vec<u8>>);

impl ChangedUsers {
    /// Adds those that these records name.
    pub fn note(&mut self, records: &[Record]) {
        for record in records {
            let mut rest = &record.commands[..];
            let mut words = Vec::new();
            while let Ok(size) = read_command(rest, &mut words) {
                if let [b"PING", text] = words[..] {
                    self.0.extend(text.strip_prefix(CHANGED_USER).map(<[u8]>::to_vec));
                }
                rest = &rest[size..];
            }
        }
    }

    /// Disables them in the state of the backup, and removes their passwords. Also returns a warning if there are any.
    ///
    /// # Errors
    /// Never for a state that was loaded.
    pub fn disable_in(&self, view: View) -> anyhow::Result<(View, Option<String>)> {
        let mut disabled = Vec::new();
        for name in &self.0 {
            let Some(mut definition) = view.users().definition(name) else { continue };
            definition.is_enabled = false;
            definition.passwords = Passwords::Listed(Vec::new());
            disabled.push((&name[..], definition.encode()));
        }
        if disabled.is_empty() {
            return Ok((view, None));
        }

        let users = disabled.iter().map(|(name, definition)| (*name, &definition[..])).collect();
        let change = UserChange { follows: None, replaces: false, users };
        let mut keyspace = Keyspace::from_view(&view);
        apply_unit(&mut keyspace, 0, encode_users_unit(&Admission::MEMBER, &change))?;

        let names = Vec::from_iter(disabled.iter().map(|(name, _)| name.escape_ascii().to_string()));
        let warning = format!(
            "Warning: these users were changed or deleted after the backup, so they are disabled: {}. Define them \
             again with ACL SETUSER or ACL LOAD. If no user can log in, run 'quorate reset-default-user'.",
            names.join(", ")
        );
        Ok((keyspace.view(), Some(warning)))
    }
}
