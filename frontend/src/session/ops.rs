//! Commands that concern the connection itself.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_common::hub::Take;
use quorate_keyspace::Admission;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::Proto;
use tokio::time::timeout;

use super::Session;
use super::socket::READ_BYTES;
use crate::connection::state::{State, Watches};
use crate::dispatch::{Call, Permit, SessionOp};
use crate::migrate::{Migration, Outcome, Plan};
use crate::server::check_name;

/// Minimum interval at which a long MIGRATE checks its client's connection. Only a read reveals that the client has
/// closed it.
const WATCH_EVERY: Duration = Duration::from_secs(1);

const NOT_AN_INT: CmdError =
    CmdError::fixed("ERR value is out of range, value must between -2147483648 and 2147483647");

/// Parses the number of an existing database. Returns SELECT's error otherwise.
pub(super) fn parse_db(arg: &[u8], databases: u16) -> Result<u16, CmdError> {
    let db = i32::try_from(parse_int(arg).ok_or(CmdError::NOT_INTEGER)?).map_err(|_| NOT_AN_INT)?;
    u16::try_from(db).ok().filter(|db| *db < databases).ok_or(CmdError::DB_RANGE)
}

impl Session {
    /// Runs one of the session's own commands. On an error, the caller discards the output and writes the error.
    pub(super) async fn session_op(&mut self, op: SessionOp, permit: Permit<'_>) -> Result<(), CmdError> {
        let args = &permit.request[permit.first_arg..];
        match op {
            SessionOp::Ping => self.ping(args),
            SessionOp::Echo => {
                self.out.bulk(&args[0]);
                Ok(())
            }
            SessionOp::Quit => {
                self.state.closing = true;
                self.out.ok();
                Ok(())
            }
            SessionOp::Select => {
                self.state.db = parse_db(&args[0], self.shared.databases())?;
                self.out.ok();
                Ok(())
            }
            SessionOp::Auth => self.auth(&permit, args).await,
            SessionOp::Hello => self.hello(&permit, args).await,
            SessionOp::Reset => {
                self.state.end_tracking(&self.shared.hub, &self.client).await;
                self.set_monitor(false);
                self.reset().await;
                Ok(())
            }
            SessionOp::Subscribe(kind) => {
                self.subscribe(kind, args)?;
                // A change since the permission check may have missed the new subscriptions.
                self.follow_users();
                Ok(())
            }
            SessionOp::Unsubscribe(kind) => {
                self.unsubscribe(kind, args).await;
                Ok(())
            }
            SessionOp::ReadOnly => {
                self.state.read_only = true;
                self.client.update(|view| view.knows_cluster = true);
                self.out.ok();
                Ok(())
            }
            SessionOp::ReadWrite => {
                self.state.read_only = false;
                self.out.ok();
                Ok(())
            }
            SessionOp::Asking => {
                self.out.ok();
                Ok(())
            }
            SessionOp::Monitor => {
                self.shared.hub.monitor(self.client.id, &self.client.mailbox);
                self.set_monitor(true);
                self.out.ok();
                Ok(())
            }
            SessionOp::Multi => self.multi(),
            SessionOp::Discard => self.discard(),
            SessionOp::Migrate => self.migrate(permit).await,
            // Boxed, to keep the future of every busy session small.
            SessionOp::Exec => Box::pin(self.exec(permit)).await,
            SessionOp::Watch => Box::pin(self.watch(args)).await,
            SessionOp::Sync => Box::pin(self.serve_replica(args)).await,
            SessionOp::Query => Box::pin(self.query(permit)).await,
            SessionOp::ReadCursor => Box::pin(self.read_cursor(permit)).await,
            SessionOp::DeleteCursor => Box::pin(self.delete_cursor(args)).await,
            SessionOp::Unwatch => {
                self.state.watches = Watches::default();
                self.out.ok();
                Ok(())
            }
        }
    }

    fn set_monitor(&mut self, on: bool) {
        self.state.monitor = on;
        self.client.update(|view| view.monitor = on);
    }

    /// Runs MIGRATE. If the connection closes, it is cancelled, and the keys stay here.
    async fn migrate(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let plan = Plan::parse(permit.request.args())?;
        let shared = self.shared.clone();
        let client = self.client.clone();
        let Admission { user, version, .. } = self.state.admission();
        let user = user.map(<[u8]>::to_vec);
        let group = self.route.group(&shared).clone();
        let may_keep = |descriptor| shared.may_keep(descriptor);
        let mut migration = Migration::new(&group, shared.member().tls.as_ref(), self.state.db, &plan)
            .keeping(&may_keep)
            .admitted(Admission { user: user.as_deref(), version, ..Admission::DEFAULT });
        let is_sent = {
            let mut sent = std::pin::pin!(async {
                tokio::select! {
                    biased;
                    () = client.killed() => false,
                    () = migration.send() => true,
                }
            });
            // Not at once: a client may close its side, and still wait for a quick reply. Notices need the election
            // timeout.
            let notices = self.may_notify(Take::All);
            let period = WATCH_EVERY + shared.settings.election_timeout().0;
            loop {
                match self.socket.meanwhile(notices, timeout(period, &mut sent)).await {
                    Ok(is_sent) => break is_sent,
                    Err(_) if self.has_closed() => break false,
                    Err(_) => {}
                }
            }
        };
        if !is_sent {
            self.state.closing = true;
            return Ok(());
        }
        // CLIENT PAUSE may have started meanwhile.
        if !self.unpaused(true).await {
            return Ok(());
        }
        let finished = migration.finish().await;
        self.state.written = group.acknowledged();
        match finished? {
            Outcome::Moved => self.out.ok(),
            Outcome::NoKey => self.out.simple("NOKEY"),
        }
        Ok(())
    }

    /// Reads what has arrived. Returns whether the client has closed the connection, or has sent too much.
    fn has_closed(&mut self) -> bool {
        while let Some(read) = self.socket.read(READ_BYTES).now_or_never() {
            if !matches!(read, Ok(true)) || self.check_query_limit(self.socket.stream.input.len()) {
                return true;
            }
        }
        false
    }

    fn ping(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        match args {
            [_, _, ..] => return Err(CmdError::arity("ping")),
            // A subscriber must be able to tell the reply from a message.
            _ if self.is_restricted() => {
                self.out.array(2);
                self.out.bulk(b"pong");
                self.out.bulk(args.first().map_or(&b""[..], |text| text));
            }
            [] => self.out.simple("PONG"),
            [text] => self.out.bulk(text),
        }
        Ok(())
    }

    async fn hello(&mut self, call: &Call<'_>, args: &[Bytes]) -> Result<(), CmdError> {
        let mut proto = self.state.proto;
        let mut rest = args;
        if let Some((version, more)) = args.split_first() {
            proto = match parse_int(version) {
                Some(2) => Proto::Resp2,
                Some(3) => Proto::Resp3,
                Some(_) => return Err(CmdError::fixed("NOPROTO unsupported protocol version")),
                None => {
                    return Err(CmdError::fixed("ERR Protocol version is not an integer or out of range"));
                }
            };
            rest = more;
        }
        let mut name: Option<&Bytes> = None;
        let mut user: Option<(&Bytes, &Bytes)> = None;
        loop {
            match rest {
                [] => break,
                [word, who, password, more @ ..] if word.eq_ignore_ascii_case(b"auth") => {
                    user = Some((who, password));
                    rest = more;
                }
                [word, wanted, more @ ..] if word.eq_ignore_ascii_case(b"setname") => {
                    check_name(wanted)?;
                    name = Some(wanted);
                    rest = more;
                }
                [word, ..] => {
                    let word = String::from_utf8_lossy(word);
                    return Err(CmdError::new(format!("ERR Syntax error in HELLO option '{word}'")));
                }
            }
        }
        if let Some((who, password)) = user {
            self.check_password(call, who, password).await?;
        }
        if self.state.user.is_none() {
            return Err(CmdError::fixed(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH \
                 <user> <pass> option can be used to authenticate the client and select the RESP protocol version at \
                 the same time",
            ));
        }
        if let Some(name) = name {
            self.client.update(|view| view.name = String::from_utf8_lossy(name).into_owned());
        }
        self.state.proto = proto;
        self.out.set_proto(proto);
        self.hello_reply();
        Ok(())
    }

    fn hello_reply(&mut self) {
        let settings = &self.shared.settings;
        let leads = self.shared.is_loaded() && self.shared.groups().primary().group().is_leader();
        let redirects = self.redirects();
        let is_master = if redirects {
            leads || self.route.routes.is_some()
        } else {
            self.shared.is_master_for(Some(&self.client), leads)
        };
        let out = &mut self.out;
        let is_sentinel = self.shared.is_on_sentinel_port();
        let zone = settings.zone();
        out.map(7 - usize::from(is_sentinel) + usize::from(zone.is_some()));
        out.bulk(b"server");
        out.bulk(b"redis");
        out.bulk(b"version");
        out.bulk(self.shared.member().reported_version().as_bytes());
        out.bulk(b"proto");
        out.int(if self.state.proto == Proto::Resp3 { 3 } else { 2 });
        out.bulk(b"id");
        out.int(self.client.id as i64);
        out.bulk(b"mode");
        if is_sentinel {
            out.bulk(b"sentinel");
        } else {
            out.bulk(if redirects { b"cluster" } else { b"standalone" });
            out.bulk(b"role");
            out.bulk(if is_master { b"master" } else { b"replica" });
        }
        out.bulk(b"modules");
        crate::server::module::put_modules(out);
        if let Some(zone) = zone {
            out.bulk(b"availability_zone");
            out.bulk(zone.as_bytes());
        }
    }

    async fn reset(&mut self) {
        while !self.shared.hub.leave(self.client.id) {
            tokio::task::yield_now().await;
        }
        self.send_last_messages().await;
        self.state = State::new(None);
        match self.shared.default_login() {
            None => self.log_out(),
            login => self.log_in(login),
        }
        self.out.set_proto(self.state.proto);
        self.show_subscriptions();
        self.client.update(|view| {
            view.name = String::new();
            view.no_evict = false;
            view.no_touch = false;
            (view.maintenance, view.knows_cluster) = (None, false);
            view.follows_redirects = false;
        });
        self.out.simple("RESET");
    }
}
