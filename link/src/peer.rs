//! A connection to a member of a *peer*, which is another site of the same tenant. It uses the peer's port for clients.
//!
//! Invariant: no error of this module contains the token.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_keyspace::CmdError;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::sites::compare::{Answer, Query};
use quorate_keyspace::sites::{Reply, Site};
use quorate_raft::MemberId;
use tokio::time::timeout;

use crate::address::{Credentials, host_of};
use crate::connection::{self, Connection};
use crate::error::{Error, Result, shown};

/// How long a peer may take for a small request. Its `write-timeout` is usually shorter.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the parts of a page, which is below every `proto-max-bulk-len`. Also that of a write, each of which has
/// its own timeout.
const PART_BYTES: usize = 512 << 10;

/// A member's reply to [`Peer::time`].
#[derive(Clone, Copy)]
pub(crate) struct TimeReply {
    /// The id of the member's site.
    pub(crate) site: u16,
    pub(crate) member: MemberId,
    pub(crate) now_ms: u64,
}

/// The reply of a site that has accepted [`Peer::join`].
pub(crate) struct JoinReply {
    /// All sites, including the new one.
    pub(crate) list: Vec<Site>,
    pub(crate) colocation_rules: Vec<String>,
}

/// Why a request to add a site has failed.
pub(crate) enum JoinFailure {
    /// The request was not sent.
    Unreachable(Error),
    /// Another site has had the same random id.
    IdTaken(Error),
    /// The peer has certainly not listed the site.
    Rejected(Error),
    /// It may have.
    Unknown(Error),
}

/// A connection that sends subcommands of SITE. It is not `Sync`, so async functions borrow it mutably.
pub(crate) struct Peer {
    connection: Connection,
    /// The secret of the sites, which is the first argument of every request.
    token: Vec<u8>,
}

impl Peer {
    /// Connects and logs in.
    pub(crate) async fn open(address: &str, credentials: &Credentials, token: &[u8]) -> Result<Self> {
        if host_of(address).is_none() {
            return Err(Error::Fatal(format!("the address {} is not HOST:PORT", shown(address.as_bytes()))));
        }
        Ok(Self { connection: Connection::open(address, credentials).await?, token: token.to_vec() })
    }

    /// Sends a subcommand of SITE, without waiting for its reply. Returns its size.
    async fn send(&mut self, name: &str, args: &[&[u8]]) -> Result<usize> {
        let start: [&[u8]; 3] = [b"SITE", name.as_bytes(), &self.token];
        let mut command = Vec::new();
        put_command(&mut command, &[&start[..], args].concat());

        for part in command.chunks(PART_BYTES) {
            self.connection.send(part).await.map_err(|error| self.connection_error(&error))?;
        }
        Ok(command.len())
    }

    /// Sends a page, without waiting for its reply. Returns the size of the request.
    pub(crate) async fn merge(&mut self, page: &[u8]) -> Result<usize> {
        let parts: Vec<&[u8]> = page.chunks(PART_BYTES).collect();
        self.send("MERGE", &parts).await
    }

    /// Waits until a reply begins, or the connection fails. Cancelling this loses nothing.
    pub(crate) async fn readable(&mut self) -> Result<()> {
        self.connection.input.has(1).await.map(drop).map_err(|error| self.connection_error(&error))
    }

    /// Like [`Peer::reply`], but does not decode the reply.
    async fn receive(&mut self) -> Result<connection::Reply> {
        let reply = timeout(REPLY_TIMEOUT, self.connection.reply()).await;
        reply.map_err(|_| self.timeout_error())?.map_err(|error| self.connection_error(&error))
    }

    /// Waits for the reply to the oldest request.
    pub(crate) async fn reply(&mut self) -> Result<Reply> {
        let reply = self.receive().await?;
        Ok(decode(&reply, &self.token))
    }

    /// Exchanges the lists of sites.
    pub(crate) async fn hello(&mut self, from: u16, to: u16, list: &[Site]) -> Result<Reply> {
        self.send("HELLO", &[from.to_string().as_bytes(), to.to_string().as_bytes(), &Site::encode_list(list)]).await?;
        self.reply().await
    }

    /// Asks the peer to add a site with this number of databases.
    pub(crate) async fn join(&mut self, site: &Site, databases: u16) -> std::result::Result<JoinReply, JoinFailure> {
        let entry = Site::encode_list(std::slice::from_ref(site));
        self.send("JOIN", &[&entry, databases.to_string().as_bytes()]).await.map_err(JoinFailure::Unknown)?;
        let reply = self.receive().await.map_err(JoinFailure::Unknown)?;

        // A success is an array of the list and the rules, and an error stands alone.
        let (first, rules) = reply.items().split_first().unwrap_or((&reply, &[]));
        match decode(first, &self.token) {
            Reply::List(list) => {
                Ok(JoinReply { list, colocation_rules: rules.iter().map(|rule| rule.text().to_owned()).collect() })
            }
            other => Err(self.join_failure(&other)),
        }
    }

    /// Classifies a reply to JOIN other than the list of sites.
    fn join_failure(&self, reply: &Reply) -> JoinFailure {
        let error = self.unexpected(reply);
        match reply {
            Reply::Refused(refusal) if *refusal == CmdError::SITE_ID_TAKEN => JoinFailure::IdTaken(error),
            Reply::Refused(refusal) if code_of(refusal) != "UNKNOWN" => JoinFailure::Rejected(error),
            _ => JoinFailure::Unknown(error),
        }
    }

    /// Sends a query of a comparison to the site with this id.
    pub(crate) async fn compare(&mut self, to: u16, query: &Query) -> Result<Answer> {
        let to = to.to_string();
        let query = query.encode();
        let args = Vec::from_iter([to.as_bytes()].into_iter().chain(query.chunks(PART_BYTES)));
        self.send("COMPARE", &args).await?;

        let reply = self.receive().await?;
        let answer = if reply.is_error() { None } else { Answer::decode(reply.bytes()).ok() };
        answer.ok_or_else(|| self.unexpected(&decode(&reply, &self.token)))
    }

    /// Asks who answers at this address, and for the time there. `None` if that member is too old to know the request.
    pub(crate) async fn time(&mut self) -> Result<Option<TimeReply>> {
        self.send("TIME", &[]).await?;
        let reply = self.receive().await?;

        // RESP has only signed integers.
        let number_in = |item: &connection::Reply| item.text().parse().ok().map(i64::cast_unsigned);
        let numbers = Vec::from_iter(reply.items().iter().filter_map(number_in));
        match (&reply, &numbers[..]) {
            (_, &[site, member, now_ms]) => Ok(Some(TimeReply { site: site as u16, member, now_ms })),
            (connection::Reply::Error(text), _) if text.starts_with("ERR unknown subcommand") => Ok(None),
            _ => Err(self.unexpected(&decode(&reply, &self.token))),
        }
    }

    /// Sends a subcommand, and waits for its `OK`.
    pub(crate) async fn call(&mut self, name: &str, args: &[&[u8]]) -> Result<()> {
        self.send(name, args).await?;
        match self.reply().await? {
            Reply::Done => Ok(()),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Whether a reply has begun, or the connection has ended.
    pub(crate) fn is_readable(&mut self) -> bool {
        self.readable().now_or_never().is_some()
    }

    fn connection_error(&self, error: &Error) -> Error {
        Error::Temporary(format!("lost the connection to {}: {error}", self.connection.address))
    }

    /// Returns the error for a peer that has not answered in time.
    pub(crate) fn timeout_error(&self) -> Error {
        Error::Temporary(format!("{} does not respond", self.connection.address))
    }

    /// Returns the error for a reply that ends the exchange. It is fatal if an operator has to act.
    pub(crate) fn unexpected(&self, reply: &Reply) -> Error {
        let address = &self.connection.address;
        match reply {
            Reply::Refused(error) => {
                let text = format!("{address} replies: {}", error.text());
                match code_of(error) {
                    "NOAUTH" | "NOPERM" => {
                        Error::Fatal(format!("{text}. The URLs of a site need a user with the permission +site"))
                    }
                    "TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "BUSY" | "UNKNOWN" => Error::Temporary(text),
                    _ => Error::Fatal(text),
                }
            }
            Reply::OtherList => Error::Temporary(format!(
                "{address} has another list of sites. If this lasts, that site was removed, or this one has joined \
                 through a site that was removed: let the affected site leave and join again"
            )),
            Reply::Resume(_) => Error::Temporary(format!("{address} expects other changes; the sender starts again")),
            _ => {
                Error::Temporary(format!("{address} sends an unexpected reply: check that it is a site's client port"))
            }
        }
    }
}

/// Returns the first word of a peer's error.
fn code_of(error: &CmdError) -> &str {
    error.text().split(' ').next().unwrap_or_default()
}

/// Converts a reply of RESP into that of a site. A server that lacks SITE quotes the arguments, so errors are stripped
/// of the token.
fn decode(reply: &connection::Reply, token: &[u8]) -> Reply {
    // `Reply::decode` expects RESP, and ignores the length of a string.
    let resp: Bytes = match reply {
        connection::Reply::Error(text) if text.starts_with("ERR unknown command") => {
            "-ERR unknown command SITE. Check the address, and upgrade that server".into()
        }
        connection::Reply::Error(text) => format!("-{}", text.replace(&shown(token), "(redacted)")).into(),
        connection::Reply::Text(text) if &text[..] == b"OK" => return Reply::Done,
        other => [&b"$\r\n"[..], other.bytes(), b"\r\n"].concat().into(),
    };

    const FOREIGN: CmdError = CmdError::fixed("ERR this is no reply of a site. Check the address");
    Reply::decode(&resp).unwrap_or(Reply::Refused(FOREIGN))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Reply::{Error as Failure, Null, Text};

    const TOKEN: &str = "0123456789abcdef0123";

    #[test]
    fn replies_are_decoded() {
        let list = vec![Site { id: 7, name: "eu\n".into(), ..Site::default() }];
        let encoded = [&b"L"[..], &Site::encode_list(&list)].concat();
        let decoded = |reply| decode(&reply, TOKEN.as_bytes());
        assert_eq!(decoded(Text("OK".into())), Reply::Done);
        assert_eq!(decoded(Text(encoded.into())), Reply::List(list));
        assert_eq!(decoded(Failure("SITELIST they differ".into())), Reply::OtherList);
        assert_eq!(decoded(Failure("SITEREMOVED it is gone".into())), Reply::Removed);
        for foreign in [Null, Text("PONG".into()), Text("L\u{7f}".into())] {
            assert!(matches!(decoded(foreign), Reply::Refused(_)));
        }
    }

    #[test]
    fn an_error_never_quotes_the_token() {
        let cut_short = format!("ERR unknown command 'SITE', with args beginning with: 'HELLO' '{}", &TOKEN[..12]);
        for text in [cut_short, format!("ERR cannot run SITE HELLO {TOKEN} here")] {
            let Reply::Refused(error) = decode(&Failure(text), TOKEN.as_bytes()) else { panic!("no error") };
            assert!(!error.text().contains(&TOKEN[..8]), "{}", error.text());
        }
    }
}
