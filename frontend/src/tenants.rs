//! How a client selects a tenant, and what the users of a tenant may not do.

use std::sync::Arc;

use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use quorate_shard::catalog::DEFAULT_TENANT;

use crate::context::{Port, Shared};
use crate::dispatch::{Entry, SessionOp};

/// What a user name refers to.
pub(crate) enum Named<'a> {
    /// A user of a tenant. It need not exist.
    User(Arc<Shared>, &'a [u8]),
    /// A user of a tenant that this member has not opened yet.
    Loading,
}

/// Finds the tenant of a user name that a client of `port` has given. `shop.alice` names a user of the tenant `shop`,
/// unless the port's tenant has a user with exactly that name. The port of a tenant leads to no other one.
pub(crate) fn resolve<'a>(port: &Arc<Shared>, name: &'a [u8]) -> Named<'a> {
    let here = Named::User(port.clone(), name);
    let Some((tenant, user)) = split(name).filter(|_| port.users.get(name).is_none()) else { return here };
    match port.port {
        Port::Tenant if tenant == port.name() => Named::User(port.clone(), user),
        Port::Member if tenant != port.name() => {
            match port.member().tenants.get(tenant).and_then(|other| Shared::of(&other)) {
                Some(other) if other.is_loaded() => Named::User(other, user),
                _ if port.member().may_have_tenant(tenant) => Named::Loading,
                _ => here,
            }
        }
        _ => here,
    }
}

/// Whether a client of the tenant `present` means another one by a user name. That tenant need not exist.
pub(crate) fn names_other_tenant(port: &Shared, present: &Shared, name: &[u8]) -> bool {
    let has_tenant = matches!(port.port, Port::Member) && port.users.get(name).is_none();
    has_tenant && split(name).is_some_and(|(tenant, _)| tenant != present.name())
}

/// Finds the tenant and the user for a name in a certificate. All tenants trust the same authority, so the name must
/// always include the tenant.
pub(crate) fn resolve_certificate<'a>(port: &Arc<Shared>, name: &'a [u8]) -> Option<Named<'a>> {
    match port.port {
        Port::Member => Some(resolve(port, name)),
        Port::Tenant => {
            let is_taken = port.member().tenants.get(DEFAULT_TENANT)?.users.get(name).is_some();
            let (_, user) = split(name).filter(|(tenant, _)| *tenant == port.name() && !is_taken)?;
            Some(Named::User(port.clone(), user))
        }
        // It has a password of its own.
        Port::Sentinel(_) => None,
    }
}

fn split(name: &[u8]) -> Option<(&str, &[u8])> {
    let (tenant, user) = name.split_at(memchr::memchr(b'.', name)?);
    Some((std::str::from_utf8(tenant).ok()?, &user[1..]))
}

/// Why no user of this tenant may run a command.
pub(crate) fn refusal(shared: &Shared, entry: &Entry) -> Option<CmdError> {
    let name = entry.full_name.as_str();
    if entry.session_op() == Some(SessionOp::Migrate) && !shared.record().allow_migrate {
        return Some(CmdError::new(format!(
            "NOPERM This tenant may not use MIGRATE; an operator can allow it with 'quorate tenant set {} --allow-migrate yes'",
            shared.name()
        )));
    }
    (entry.has(flag::OPERATOR_ONLY) && !shared.controls_member())
        .then(|| CmdError::new(format!("NOPERM Only users of the tenant 'default' may run the '{name}' command")))
}
