//! The user of a session: authentication, and what happens when the users change.

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::acl::{DEFAULT, Denied, Login, Proof, digest};
use quorate_common::config::ReadMode;
use quorate_keyspace::acl::Denial;
use quorate_keyspace::args::is;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level;
use quorate_keyspace::spec::flag;
use quorate_shard::shard::executor::Refusal;
use tokio::time::{Instant, timeout};

use super::Session;
use super::gate::Check;
use super::listener::{Lack, Open, Origin};
use crate::connection::state::State;
use crate::context::{LOADING, Shared};
use crate::dispatch::{Call, Class, Entry, SessionOp, check, slices};
use crate::revocation::is_revoked;
use crate::tenants::{Named, names_other_tenant, resolve};

pub(super) const WRONG_PASSWORD: CmdError =
    CmdError::fixed("WRONGPASS invalid username-password pair or user is disabled.");

pub(super) const TOO_MANY_ATTEMPTS: CmdError = CmdError::fixed(
    "ERR Too many failed authentication attempts from this address; the password was not checked. Try again in a few \
     seconds",
);

const NO_PASSWORD: CmdError = CmdError::fixed(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is \
     correct?",
);

const IN_TRANSACTION: CmdError = CmdError::fixed("ERR AUTH cannot select another tenant inside a transaction");

fn has_users(shared: &Shared) -> bool {
    shared.ready().is_some_and(|groups| groups.level() >= level::USERS)
}

async fn catch_up(shared: &Shared) -> Result<(), CmdError> {
    Ok(shared.catch_up_with_users(shared.router().ok_or(LOADING)?.primary()).await?)
}

impl Session {
    /// Continues as the user of a login. `None`: the client has to authenticate.
    pub(super) fn log_in(&mut self, login: Option<Login>) {
        self.state.user = login.as_ref().map(|login| login.user.clone());
        if let Some(tracking) = &self.state.tracking {
            tracking.user.lock().clone_from(&self.state.user);
        }
        self.client.set_login(login);
        // The user may have been removed a moment ago.
        self.state.users_version = 0;
    }

    /// Continues without a user. The client has to authenticate in time.
    pub(super) fn log_out(&mut self) {
        self.log_in(None);
        self.shared.clients.expect_authentication(&self.client, self.shared.settings.authentication_timeout());
    }

    /// Call this before each permission check: its units name the version that it reads. Returns false if the
    /// connection has to end.
    #[inline]
    pub(super) fn follow_users(&mut self) -> bool {
        let version = self.shared.users.version();
        if std::mem::replace(&mut self.state.users_version, version) != version
            && is_revoked(&self.shared, &self.client)
        {
            self.client.kill();
            return false;
        }
        true
    }

    /// Whether nothing but this member's copy of the users decides about a command.
    pub(super) fn relies_on_copy(&self, entry: &Entry) -> bool {
        match entry.class {
            Class::Read | Class::Write => {
                (entry.class == Class::Read || entry.runs_script) && self.read_mode() == ReadMode::Local
            }
            // A new member of a group that may have no users still answers PING, INFO and the like.
            Class::Server if self.shared.users.version() == 0 => {
                entry.has(flag::ADMIN) || matches!(entry.session_op(), Some(SessionOp::Subscribe(_)))
            }
            // After a refused MULTI, the commands of a pipeline would run one by one. After a refused SELECT, they
            // would run in another database.
            _ => !matches!(
                entry.session_op(),
                Some(SessionOp::Quit | SessionOp::Multi | SessionOp::Discard | SessionOp::Select)
            ),
        }
    }

    /// Brings this member's copy of the users up to date, if a command needs that.
    ///
    /// # Errors
    /// If the command must not run.
    pub(super) async fn update_users(&mut self, call: &Call<'_>) -> Result<(), CmdError> {
        let entry = call.entry;
        let is_outdated = self.gate().requires(Check::OutdatedUsers) && self.relies_on_copy(entry);
        // These read keys without a unit that could name its user.
        let reads_keys = matches!(entry.session_op(), Some(SessionOp::Migrate | SessionOp::Query))
            || entry.runs_on_leader() && self.asks_leader();
        let shows_users = entry.meta.needs_users
            || entry.full_name == "config|set" && call.request.args().iter().any(|arg| is(arg, "requirepass"));
        // A tenant that sleeps confirms its users regularly only while it has listeners, and the last confirmation may
        // be about to expire.
        let listens = (matches!(entry.session_op(), Some(SessionOp::Subscribe(_) | SessionOp::Monitor))
            || entry.full_name == "client|tracking")
            && self.shared.may_sleep();
        if !(is_outdated || (reads_keys || shows_users || listens) && self.state.user.is_some() && self.has_users()) {
            return Ok(());
        }
        // Boxed, to keep the future of every session small.
        match Box::pin(self.catch_up()).await {
            Err(error) if is_outdated || reads_keys || entry.full_name == "acl|deluser" => Err(error),
            _ => Ok(()),
        }
    }

    /// Call this before a command is denied: another member may have acknowledged the permission a moment ago.
    pub(super) async fn finds_newer_users(&mut self) -> bool {
        if self.state.user.is_some() && self.has_users() && self.read_mode() != ReadMode::Local {
            let _ = timeout(self.shared.settings.election_timeout().0, Box::pin(self.catch_up())).await;
        }
        self.gate().requires(Check::ChangedUsers)
    }

    /// Whether the group supports users.
    fn has_users(&self) -> bool {
        has_users(&self.shared)
    }

    async fn catch_up(&mut self) -> Result<(), CmdError> {
        catch_up(&self.shared).await
    }

    /// Handles the error of a unit. Returns `Ok` if its keys have moved, this member has got new users, or a pause has
    /// begun: then its commands must be checked again, and wait for [`Session::unpaused`].
    ///
    /// # Errors
    /// The reply to each command.
    pub(super) async fn readmit(&mut self, error: CmdError) -> Result<(), CmdError> {
        // The handlers of server commands return any error as a `CmdError`.
        let may_retry = match Refusal::of(&error) {
            Refusal::Moved => Box::pin(self.route.retries.pause(self.shared.settings.write_timeout())).await,
            Refusal::UsersChanged => {
                Box::pin(self.catch_up()).await?;
                self.gate().requires(Check::ChangedUsers)
            }
            Refusal::Paused => {
                Box::pin(self.see_pause()).await?;
                true
            }
            _ => false,
        };
        if may_retry { Ok(()) } else { Err(error) }
    }

    /// Replies with an error to the last `count` commands of a run, or leaves them unanswered if they must be checked
    /// again.
    pub(super) async fn fail(&mut self, error: impl Into<CmdError>, count: usize) {
        match self.readmit(error.into()).await {
            Ok(()) => self.unanswered = count,
            Err(error) => (0..count).for_each(|_| self.out.fail(&error)),
        }
    }

    /// Records in ACL LOG that the user may not make a call, if that is so, and returns why. `running` is the command
    /// that the client has sent.
    pub(super) fn log_denial(&self, db: u16, call: &Call<'_>, running: &'static str) -> Option<Denial> {
        let user = self.state.user.as_ref()?;
        let args = slices(call.request);
        let denial = check(db, &user.stored(), call, &args).err()?;
        self.log(&self.shared, denial.reason(), denial.object(&call.entry.full_name, &args), user.raw_name(), running);
        Some(denial)
    }

    fn log(&self, shared: &Shared, reason: &'static str, object: &[u8], user: &[u8], running: &'static str) {
        self.show_state(Some(running), self.unread.with_batch);
        let in_multi = self.state.multi.is_some() || self.state.in_exec || running == "exec";
        let denied = Denied { reason, context: if in_multi { "multi" } else { "toplevel" }, object, user };
        // The name and the state of a connection belong to its present tenant.
        let is_own = std::ptr::eq(shared, &*self.shared);
        let client = if is_own {
            self.client.line(Instant::now())
        } else {
            format!("addr={} laddr={}", self.client.addr, self.client.local)
        };
        shared.users.denials.add(denied, client, shared.env.wall_ms(), &shared.metrics);
    }

    /// Checks user name and password for AUTH or HELLO. Logs failures and returns the error.
    pub(super) async fn check_password(
        &mut self,
        call: &Call<'_>,
        name: &[u8],
        password: &[u8],
    ) -> Result<(), CmdError> {
        let checked = self.try_password(call, name, password).await;

        // A client that ignores the error would take the keys of its present tenant for those of the other one.
        if checked.is_err() && !self.state.in_exec && names_other_tenant(&self.port, &self.shared, name) {
            self.log_out();
            // Without a user, no change of the users could end its subscriptions.
            self.state.closing |= self.client.listens();
        }
        checked
    }

    async fn try_password(&mut self, call: &Call<'_>, name: &[u8], password: &[u8]) -> Result<(), CmdError> {
        if self.shared.is_on_sentinel_port() {
            // Without `sentinel-requirepass`, the port's own user accepts any password.
            let open = self.shared.default_login().filter(|_| name == DEFAULT.as_bytes());
            let login = Box::pin(self.sentinel_login(name, password)).await.or_else(|error| open.ok_or(error))?;
            self.log_in(Some(login));
            return Ok(());
        }
        let Named::User(shared, name) = resolve(&self.port, name) else { return Err(LOADING) };
        let users = &shared.users;
        let client = self.client.clone();
        let stays = Arc::ptr_eq(&shared, &self.shared);
        if !stays && self.state.in_exec {
            return Err(IN_TRANSACTION);
        }
        if !stays && users.is_outdated() {
            Box::pin(catch_up(&shared)).await?;
        }
        let guess = [name, b" ", password].concat();
        // Do not throttle if there is no password to guess, or if the client may do everything already.
        let attempt = match stays && self.state.user.as_ref().is_some_and(|user| user.is_unrestricted()) {
            false => tokio::select! {
                biased;
                attempt = users.attempts.begin(client.addr.ip(), &guess) => {
                    Some(attempt.map_err(|_| TOO_MANY_ATTEMPTS)?)
                }
                () = client.killed() => return Err(TOO_MANY_ATTEMPTS),
            },
            true => None,
        };
        // A change that another member has acknowledged must apply here. A group without users costs no round trip.
        let may_be_outdated = users.version() > 0 || users.authenticate(name, password).is_none();
        let limit = shared.settings.election_timeout().0;
        let is_confirmed =
            may_be_outdated && has_users(&shared) && timeout(limit, Box::pin(catch_up(&shared))).await == Ok(Ok(()));
        let login = users.get(name).and_then(|user| shared.login(user, Proof::Password(digest(password))));
        let is_protected = !stays && shared.settings.protected_mode() && users.initial().is_some();
        let Some(mut login) = login.filter(|_| !is_protected || client.addr.ip().to_canonical().is_loopback()) else {
            if let Some(attempt) = attempt {
                attempt.failed();
            }
            self.log(&shared, "auth", &call.request[0], name, &call.entry.full_name);
            return Err(WRONG_PASSWORD);
        };
        if let Some(attempt) = attempt {
            attempt.succeeded();
        }
        login.unconfirmed_at_ms.take_if(|_| is_confirmed);
        if !stays {
            Box::pin(self.move_to(&shared)).await?;
        }
        self.log_in(Some(login));
        Ok(())
    }

    /// Continues as a new client of another tenant. Only the protocol, the reply mode and the client's names stay.
    async fn move_to(&mut self, tenant: &Arc<Shared>) -> Result<(), CmdError> {
        let origin = self.registered.as_ref().map_or_else(|| Origin::of(&self.client), |open| open.origin);
        let open = Open::new(tenant, origin);
        // Otherwise the connection would keep its descriptor at the cost of its present tenant.
        self.state.closing |= matches!(open, Err(Lack::Descriptors));
        let open = open.map_err(|_| CmdError::fixed("ERR max number of clients reached"))?;

        self.state.end_tracking(&self.shared.hub, &self.client).await;
        let old = self.client.view();
        open.client.update(|view| {
            (view.name, view.lib_name, view.lib_ver) = (old.name, old.lib_name, old.lib_ver);
        });
        self.state = State { proto: self.state.proto, reply: self.state.reply, ..State::new(None) };
        (self.shared, self.client) = (tenant.clone(), open.client.clone());
        self.socket.move_to(tenant.clone(), open.client.clone());
        self.registered = Some(open);
        Ok(())
    }

    pub(super) async fn auth(&mut self, call: &Call<'_>, args: &[Bytes]) -> Result<(), CmdError> {
        match args {
            [password] if !Arc::ptr_eq(&self.port, &self.shared) => {
                let name = format!("{}.{DEFAULT}", self.shared.name());
                self.check_password(call, name.as_bytes(), password).await?;
            }
            [password] if self.shared.is_on_sentinel_port() && !self.shared.users.has_password() => {
                let login = Box::pin(self.sentinel_login(DEFAULT.as_bytes(), password)).await;
                // Clients that send their password to every Sentinel tolerate only this error.
                self.log_in(Some(login.map_err(|_| NO_PASSWORD)?));
            }
            [password] => {
                if !self.shared.users.has_password() && self.has_users() {
                    // Another member may have set one a moment ago.
                    let _ = timeout(self.shared.settings.election_timeout().0, Box::pin(self.catch_up())).await;
                }
                if !self.shared.users.has_password() {
                    return Err(NO_PASSWORD);
                }
                self.check_password(call, DEFAULT.as_bytes(), password).await?;
            }
            [user, password] => self.check_password(call, user, password).await?,
            _ => return Err(CmdError::SYNTAX),
        }
        self.out.ok();
        Ok(())
    }
}
