//! Finds the lines of this member's configuration that the cluster does not follow.

use quorate_common::acl::{DEFAULT, UserList, digest};
use quorate_common::config::EVENTS;
use quorate_keyspace::View;
use quorate_keyspace::acl::{Definition, Passwords};

use super::lines::{REQUIREPASS, USER, name_of_user};
use crate::tenant::Tenant;

/// A warning names at most this many lines.
const NAMED_LINES: usize = 10;

impl Tenant {
    /// A warning if the cluster has never had the values of this member's configuration.
    pub(in crate::tenant) fn unapplied_lines(&self) -> Option<String> {
        if self.configuration.get()?.state.lock().record.has_agreed {
            return None;
        }

        let names = self.differing_lines();
        let more = if names.len() > NAMED_LINES { " and more" } else { "" };
        (!names.is_empty()).then(|| {
            format!(
                "the cluster differs from this member's configuration in {}{more}, and its own values hold: to take \
                 those of the configuration, run CONFIG SET for a setting, and ACL LOAD on this member for users",
                names[..names.len().min(NAMED_LINES)].join(", ")
            )
        })
    }

    /// The names of the lines whose values the cluster does not have, and of the users that only the cluster has.
    pub(super) fn differing_lines(&self) -> Vec<String> {
        let Some((router, configuration)) = self.router().zip(self.configuration.get()) else { return Vec::new() };
        let reading = configuration.state.lock().reading.clone();
        let settings = router.primary().engine().known(|view: &View| view.settings().clone());

        let mut names = Vec::new();
        for (name, line) in reading.lines.iter().filter(|(name, _)| !name.starts_with(USER)) {
            let stored = settings.by_name(name);
            let differs = match &name[..] {
                REQUIREPASS => self.has_other_requirepass(),
                EVENTS if stored == Some(0) => false,
                _ => stored != self.settings.replicated_number(name, &line.value),
            };
            names.extend(differs.then(|| name.clone()));
        }

        names.extend(reading.users.map(|users| self.differing_users(users)).unwrap_or_default());
        names
    }

    /// Passwords from ACL rules override `requirepass`, so they are no difference.
    fn has_other_requirepass(&self) -> bool {
        let own = self.settings.requirepass().map(|password| digest(password.as_bytes()));
        matches!(self.users.default_user().stored().definition.passwords, Passwords::Shared(shared) if shared != own)
    }

    fn differing_users(&self, configured: UserList) -> Vec<String> {
        let mut configured = self.with_requirepass(configured);
        let mut names = Vec::new();
        for user in self.users.all() {
            let effective = |mut definition: Definition| {
                definition.passwords = self.users.passwords(&definition);
                definition
            };
            let line = configured.remove(&user.raw_name()[..]).map(effective);
            if line != Some(self.users.effective(&user)) {
                names.push(name_of_user(user.raw_name()));
            }
        }

        debug_assert!(!configured.contains_key(DEFAULT.as_bytes()), "invariant: every tenant has the user 'default'");
        names.extend(configured.keys().map(|user| name_of_user(user)));
        names
    }
}
