//! Authentication on the Sentinel port, and its failures.

use quorate_common::acl::{Login, Proof, digest};
use quorate_keyspace::acl::Passwords;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level;
use quorate_shard::tenant::Tenant;
use tokio::time::timeout;

use super::Session;
use super::users::{TOO_MANY_ATTEMPTS, WRONG_PASSWORD};
use crate::server::may_run_sentinel;

const UNCONFIRMED: CmdError = CmdError::fixed(
    "CLUSTERDOWN This member cannot confirm its users, so the password was not checked; ask another one",
);

/// Logs in as a user of the tenant `default` that has a password and may run SENTINEL.
async fn login_to(default: &Tenant, name: &[u8], proof: Proof) -> Result<Login, CmdError> {
    let users = &default.users;
    let limit = default.settings.election_timeout().0;
    // A change that another member has acknowledged must apply here.
    let is_confirmed = match default.ready().filter(|router| router.level() >= level::USERS) {
        Some(router) => timeout(limit, default.catch_up_with_users(router.primary())).await == Ok(Ok(())),
        None => false,
    };
    if users.is_outdated() {
        return Err(UNCONFIRMED);
    }
    let user = users.get(name).filter(|user| {
        let definition = &user.stored().definition;
        users.passwords(definition) != Passwords::Any && may_run_sentinel(definition)
    });
    let mut login = user.and_then(|user| users.login(user, proof, default.clock.now_ms())).ok_or(WRONG_PASSWORD)?;
    login.unconfirmed_at_ms.take_if(|_| is_confirmed);
    Ok(login)
}

impl Session {
    /// Closes the connection instead of saying that this member is loading or cut off. Clients would give up after such
    /// an error.
    pub(super) fn fails_like_a_sentinel(&mut self, error: &CmdError) -> bool {
        let is_down = self.shared.is_on_sentinel_port()
            && ["CLUSTERDOWN ", "LOADING "].iter().any(|code| error.text().starts_with(code));
        self.state.closing |= is_down;
        is_down
    }

    /// Checks a password against `sentinel-requirepass`, and then against the users of `default`.
    pub(super) async fn sentinel_login(&mut self, name: &[u8], password: &[u8]) -> Result<Login, CmdError> {
        let shared = self.shared.clone();
        let client = self.client.clone();
        let default = shared.accounts();
        let guess = [name, b" ", password].concat();
        let proof = Proof::Password(digest(password));
        // Both ports accept the same passwords, so they share the limit on guesses.
        let attempt = tokio::select! {
            biased;
            attempt = default.users.attempts.begin(client.addr.ip(), &guess) => attempt.map_err(|_| TOO_MANY_ATTEMPTS)?,
            () = client.killed() => return Err(TOO_MANY_ATTEMPTS),
        };
        let own = shared.users.get(name).filter(|_| shared.users.has_password());
        let login = match own.and_then(|user| shared.login(user, proof)) {
            Some(login) => Ok(login),
            None => login_to(default, name, proof).await,
        };
        if login.is_ok() {
            attempt.succeeded()
        } else {
            attempt.failed()
        }
        login
    }
}
