//! Finds settings in this member's configuration that have no effect.
//!
//! A member's configuration gives a tenant its replicated settings and its users only when the tenant is created. An
//! operator who edits the file later may expect more, so the member's status warns where that could do harm.

use quorate_keyspace::{View, level};

use super::Tenant;

impl Tenant {
    /// Warnings about settings of this member that have no effect, because the tenant existed before them.
    pub fn warnings(&self) -> Vec<String> {
        let Some(router) = self.router() else { return Vec::new() };
        let view = router.primary().engine().known(View::clone);
        if !view.is_created() {
            return Vec::new();
        }

        let warnings = [
            self.unused_eviction_policy(&view),
            self.unloaded_users(&view),
            self.callable_commands(&view),
            self.unused_password(),
        ];
        warnings.into_iter().flatten().collect()
    }

    fn unused_eviction_policy(&self, view: &View) -> Option<String> {
        let (_, policy) =
            self.configured.iter().find(|(name, policy)| *name == "maxmemory-policy" && policy != "noeviction")?;
        if view.settings().policy().is_some() {
            return None;
        }

        Some(format!(
            "the tenant evicts no keys, although this member's configuration has maxmemory-policy {policy}: to \
             start evicting, run CONFIG SET maxmemory-policy {policy}"
        ))
    }

    fn unloaded_users(&self, view: &View) -> Option<String> {
        let configures_users = self.settings.aclfile().is_some() || self.settings.user_lines().is_some();
        if !configures_users || view.users().were_loaded {
            return None;
        }

        Some(
            "the users in this member's configuration were never loaded, so their passwords and rules do not \
             apply: to replace the tenant's users with them, run ACL LOAD on this member"
                .to_owned(),
        )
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
            "clients need no password, although 'requirepass' is set, because the tenant's user 'default' has \
             'nopass': to require the password on all members, run CONFIG SET requirepass PASSWORD"
                .to_owned(),
        )
    }
}
