//! Finds settings in this member's configuration that have no effect, or that differ from those of other members.

use quorate_keyspace::{View, level};

use super::Tenant;

impl Tenant {
    /// The warnings about this member's settings.
    pub fn warnings(&self) -> Vec<String> {
        let Some(router) = self.router() else { return Vec::new() };
        let view = router.primary().engine().known(View::clone);
        if !view.is_created() {
            return Vec::new();
        }

        let warnings = [self.unapplied_lines(), self.callable_commands(&view), self.unused_password()];
        let unequal = self.roster.unequal_settings(router.primary().group());
        warnings.into_iter().flatten().chain(unequal).collect()
    }

    /// The commands that this member has renamed or disabled, but that scripts may call.
    fn callable_commands(&self, view: &View) -> Option<String> {
        let is_callable = |name: &String| view.settings().disabled_commands().all(|disabled| disabled != name);
        let callable: Vec<String> = self.settings.disabled_commands().into_iter().filter(is_callable).collect();
        if callable.is_empty() {
            return None;
        }

        Some(format!(
            "scripts can still call {}, because they obey the leader's rename-command: give all members the same lines, \
             and version {}",
            callable.join(", "),
            level::required_version(level::DISABLED_COMMANDS)
        ))
    }

    fn unused_password(&self) -> Option<String> {
        // A new connection has a user from the start only if that needs no password.
        let is_unused = self.controls_member && self.settings.requirepass().is_some() && self.users.initial().is_some();
        if !is_unused {
            return None;
        }

        Some(
            "clients need no password, although 'requirepass' is set, because a command has removed that of \
             the user 'default': to require it on all members, run CONFIG SET requirepass PASSWORD"
                .to_owned(),
        )
    }
}
