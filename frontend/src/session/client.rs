//! CLIENT and its subcommands.

mod filter;

use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::args::is;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use self::filter::{Filter, Purpose};
use super::Session;
use super::registry::PauseKind;
use super::state::ReplyMode;
use crate::dispatch::SessionOp;

/// Rejects names that would break the format of CLIENT LIST.
pub(super) fn check_name(name: &[u8]) -> Result<(), CmdError> {
    check_printable(name, "Client names cannot contain spaces, newlines or special characters.")
}

fn check_printable(text: &[u8], refusal: &str) -> Result<(), CmdError> {
    if text.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        return Ok(());
    }
    Err(CmdError::new(format!("ERR {refusal}")))
}

fn parse_yes_no(arg: &[u8], yes: &str, no: &str) -> Result<bool, CmdError> {
    if is(arg, yes) {
        Ok(true)
    } else if is(arg, no) {
        Ok(false)
    } else {
        Err(CmdError::SYNTAX)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Session<S> {
    /// Runs a CLIENT subcommand.
    pub(super) fn client_op(&mut self, op: SessionOp, args: &[Bytes]) -> Result<(), CmdError> {
        match op {
            SessionOp::ClientId => self.out.int(self.client.id as i64),
            SessionOp::ClientGetName => {
                let name = self.client.view().name;
                self.out.bulk_or_null(Some(name.as_bytes()).filter(|name| !name.is_empty()));
            }
            SessionOp::ClientSetName => {
                check_name(&args[0])?;
                self.set_name(&args[0]);
                self.out.ok();
            }
            SessionOp::ClientSetInfo => self.set_info(&args[0], &args[1])?,
            SessionOp::ClientInfo => {
                let line = format!("{}\n", self.client.line(Instant::now()));
                self.out.verbatim("txt", line.as_bytes());
            }
            SessionOp::ClientList => self.list(args)?,
            SessionOp::ClientKill => self.kill(args)?,
            SessionOp::ClientPause => self.pause(args)?,
            SessionOp::ClientUnpause => {
                self.shared.clients.unpause();
                self.out.ok();
            }
            SessionOp::ClientReply => self.reply_mode(&args[0])?,
            SessionOp::ClientNoEvict => {
                let on = parse_yes_no(&args[0], "on", "off")?;
                self.client.update(|view| view.no_evict = on);
                self.out.ok();
            }
            SessionOp::ClientNoTouch => {
                let on = parse_yes_no(&args[0], "on", "off")?;
                self.client.update(|view| view.no_touch = on);
                self.out.ok();
            }
            SessionOp::ClientGetRedir => self.out.int(self.redirected_to()),
            SessionOp::ClientTrackingInfo => self.tracking_info(),
            SessionOp::ClientCaching => self.set_caching(&args[0])?,
            SessionOp::ClientHelp => self.client_help(),
            other => unreachable!("{other:?} is not a subcommand of CLIENT"),
        }
        Ok(())
    }

    /// CLIENT UNBLOCK.
    pub(super) async fn unblock(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let with_error = match args.get(1) {
            None => false,
            Some(reason) if is(reason, "timeout") => false,
            Some(reason) if is(reason, "error") => true,
            Some(_) => return Err(CmdError::fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        };
        let id = parse_int(&args[0]).ok_or(CmdError::NOT_INTEGER)?;
        let unblocked = match self.shared.clients.get(id) {
            Some(client) => client.blocking.unblock(with_error).await,
            None => false,
        };
        self.out.int(i64::from(unblocked));
        Ok(())
    }

    pub(super) fn set_name(&mut self, name: &[u8]) {
        let name = String::from_utf8_lossy(name).into_owned();
        self.client.update(|view| view.name = name);
    }

    fn set_info(&mut self, attribute: &[u8], value: &[u8]) -> Result<(), CmdError> {
        let text = String::from_utf8_lossy(value).into_owned();
        let name = String::from_utf8_lossy(attribute).into_owned();
        let refusal = format!("{name} cannot contain spaces, newlines or special characters.");
        if is(attribute, "lib-name") {
            check_printable(value, &refusal)?;
            self.client.update(|view| view.lib_name = text);
        } else if is(attribute, "lib-ver") {
            check_printable(value, &refusal)?;
            self.client.update(|view| view.lib_ver = text);
        } else {
            return Err(CmdError::new(format!("ERR Unrecognized option '{name}'")));
        }
        self.out.ok();
        Ok(())
    }

    fn list(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let filter = Filter::parse(args, Purpose::List, &self.shared.users, self.shared.databases())?;
        let now = Instant::now();
        let mut text = String::new();
        for client in filter.select(&self.shared.clients, self.client.id, now) {
            text.push_str(&client.line(now));
            text.push('\n');
        }
        self.out.verbatim("txt", text.as_bytes());
        Ok(())
    }

    fn kill(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let old_form = args.len() == 1;
        let filter = match args {
            [addr] => Filter::of_addr(addr),
            more => Filter::parse(more, Purpose::Kill, &self.shared.users, self.shared.databases())?,
        };
        let doomed = filter.select(&self.shared.clients, self.client.id, Instant::now());
        for client in &doomed {
            if client.id == self.client.id {
                // The reply is still sent.
                self.state.closing = true;
            } else {
                client.kill();
            }
        }
        match (old_form, doomed.is_empty()) {
            (true, true) => return Err(CmdError::fixed("ERR No such client")),
            (true, false) => self.out.ok(),
            (false, _) => self.out.int(doomed.len() as i64),
        }
        Ok(())
    }

    fn pause(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let refusal = CmdError::fixed("ERR timeout is not an integer or out of range");
        let wait = parse_int(&args[0]).ok_or(refusal)?;
        let wait = u64::try_from(wait).map_err(|_| CmdError::fixed("ERR timeout is negative"))?;
        let kind = match args.get(1) {
            None => PauseKind::All,
            Some(word) if is(word, "all") => PauseKind::All,
            Some(word) if is(word, "write") => PauseKind::Write,
            Some(_) => return Err(CmdError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        };
        // Practically forever, but safe to add to the current time.
        const LONGEST: u64 = 100 * 365 * 24 * 3600 * 1000;
        self.shared.clients.pause(kind, Duration::from_millis(wait.min(LONGEST)));
        self.out.ok();
        Ok(())
    }

    fn reply_mode(&mut self, word: &[u8]) -> Result<(), CmdError> {
        if is(word, "on") {
            self.state.reply = ReplyMode::On;
            self.out.ok();
        } else if is(word, "off") {
            self.state.reply = ReplyMode::Off;
        } else if is(word, "skip") {
            if self.state.reply != ReplyMode::Off {
                self.state.reply = ReplyMode::SkipNext;
            }
        } else {
            return Err(CmdError::SYNTAX);
        }
        Ok(())
    }

    /// Updates what CLIENT LIST shows in the middle of a batch.
    pub(super) fn publish_view(&mut self, running: &'static str) {
        let (state, unread) = (&self.state, self.unread[0] as u64);
        self.client.update(|view| {
            view.db = state.db;
            view.proto = state.proto;
            view.multi = state.multi.as_ref().map(|multi| multi.queued.len());
            view.watching = state.watches.len();
            view.read_only = state.read_only;
            view.input_bytes = unread;
            view.last_command = running;
            view.active = Instant::now();
        });
    }

    fn client_help(&mut self) {
        self.out.help(
            "CLIENT",
            &[
                "CACHING (YES|NO)",
                "    Enable or disable tracking for the keys of the next command.",
                "GETNAME",
                "    Return the name of this connection.",
                "GETREDIR",
                "    Return the id of the connection that receives the invalidation messages.",
                "ID",
                "    Return the id of this connection.",
                "INFO",
                "    Return this connection's line of CLIENT LIST.",
                "KILL (<ip:port> | <filter> <value> ...)",
                "    Close the connections that match all filters: ID, TYPE, USER, ADDR, LADDR, IP, NAME, LIB-NAME,",
                "    LIB-VER, DB, FLAGS and CAPA, each also with the prefix NOT-, and MAXAGE, IDLE and SKIPME.",
                "LIST [<filter> <value> ...]",
                "    List the open client connections, one per line. The filters are those of KILL.",
                "NO-EVICT (ON|OFF)",
                "    Exempt this connection from client eviction.",
                "NO-TOUCH (ON|OFF)",
                "    Succeed without effect: reads never reset a key's idle time.",
                "PAUSE <milliseconds> [WRITE|ALL]",
                "    Suspend the commands of all clients.",
                "REPLY (ON|OFF|SKIP)",
                "    Enable or disable replies to this connection.",
                "SETINFO (LIB-NAME|LIB-VER) <value>",
                "    Record the name or version of the client library.",
                "SETNAME <name>",
                "    Set the name of this connection.",
                "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
                "    Enable or disable invalidation messages for client-side caching.",
                "TRACKINGINFO",
                "    Return the client-side caching settings of this connection.",
                "UNBLOCK <id> [TIMEOUT|ERROR]",
                "    Unblock a connection that waits in a blocking command.",
                "UNPAUSE",
                "    Resume the clients that PAUSE suspended.",
            ],
        );
    }
}
