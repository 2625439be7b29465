//! A client connection to a node of the source. Its replies are not trusted: every wait and every size is bounded.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_common::resp::{self, Awaited, ReplyScanner, parse_reply};
use quorate_keyspace::base::resp::put_command;
use quorate_raft::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::address::Credentials;
use crate::error::{Error, Result, shown};
use crate::input::{Input, LONGEST_LINE, Source};
use crate::stream::LARGEST;

/// How long a node may take to accept a connection, and to answer the first command.
pub(crate) const GREETING: Duration = Duration::from_secs(5);
/// How long a node may send nothing. Redis' default for replicas.
pub(crate) const SILENCE: Duration = Duration::from_secs(60);
/// Maximum number of values that a reply may announce.
const MOST_VALUES: u64 = 1 << 20;
/// Maximum size of a reply: the largest string, and a few others around it.
const LONGEST_REPLY: usize = LARGEST + (1 << 20);
/// The least room for one read from the socket.
const READ_BYTES: usize = 16 << 10;
/// Maximum size of the replies that a connection reads while a write is blocked.
const READ_AHEAD_BYTES: usize = 256 << 10;

const CLOSED: &str = "the server has closed the connection";

impl Source for Stream {
    async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        buffer.reserve(READ_BYTES);
        match timeout(SILENCE, self.read_buf(buffer)).await.map_err(|_| io::ErrorKind::TimedOut)?? {
            0 => Err(io::Error::other(CLOSED)),
            _ => Ok(()),
        }
    }
}

/// A reply of RESP2, with the text of errors made safe for logs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reply {
    Null,
    /// A string or a number.
    Text(Bytes),
    Array(Vec<Reply>),
    Error(String),
}

impl Reply {
    fn of(reply: resp::Reply) -> Option<Self> {
        Some(match reply {
            resp::Reply::Null => Self::Null,
            resp::Reply::Simple(text) | resp::Reply::Bulk(text) => Self::Text(text),
            resp::Reply::Int(number) => Self::Text(number.to_string().into()),
            resp::Reply::Array(items) => Self::Array(items.into_iter().map(Self::of).collect::<Option<_>>()?),
            resp::Reply::Error(text) => Self::Error(shown(&text)),
            _ => return None,
        })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        if let Self::Text(bytes) = self { bytes } else { &[] }
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(self.bytes()).unwrap_or_default()
    }

    pub(crate) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }
}

/// The fields of INFO.
pub(crate) struct Info(pub(crate) BTreeMap<String, String>);

impl Info {
    pub(crate) fn of(reply: &Reply) -> Self {
        let text = String::from_utf8_lossy(reply.bytes());
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn is_quorate(&self) -> bool {
        self.0.contains_key("quorate_version")
    }

    /// Such a server lacks PEXPIRETIME.
    pub(crate) fn is_before_7(&self) -> bool {
        self.get("redis_version").split('.').next().and_then(|major| major.parse().ok()) < Some(7u32)
    }

    pub(crate) fn check_master(&self, address: &str) -> Result<()> {
        match (self.get("role"), self.get("loading")) {
            (_, "1") => Err(Error::Temporary(format!("{address} is loading its data"))),
            ("master", _) => Ok(()),
            _ => Err(Error::Temporary(format!("{address} is a replica, and the link needs its master"))),
        }
    }

    /// The number of keys in all databases.
    pub(crate) fn keys(&self) -> u64 {
        let counts = self.0.values().filter_map(|line| line.strip_prefix("keys=")?.split(',').next()?.parse().ok());
        counts.fold(0, u64::saturating_add)
    }

    /// How often a command has run, according to the section `commandstats`.
    pub(crate) fn calls(&self, command: &str) -> u64 {
        let mut fields = self.get(&format!("cmdstat_{command}")).split(',');
        fields.find_map(|pair| pair.strip_prefix("calls=")?.parse().ok()).unwrap_or(0)
    }

    /// The id of the node's replication stream, and its end.
    pub(crate) fn position(&self) -> (&str, u64) {
        let [id, offset] = if self.is_quorate() {
            ["change_log_id", "change_log_offset"]
        } else {
            ["master_replid", "master_repl_offset"]
        };
        // Before 4.0, the stream has the id of the process.
        (
            Some(self.get(id)).filter(|id| !id.is_empty()).unwrap_or(self.get("run_id")),
            self.get(offset).parse().unwrap_or(0),
        )
    }
}

pub(crate) struct Connection {
    pub(crate) address: String,
    pub(crate) input: Input<Stream>,
    /// The last database of [`Connection::select`].
    db: u16,
}

impl Connection {
    /// Connects and logs in.
    pub(crate) async fn open(address: &str, credentials: &Credentials) -> Result<Self> {
        let open = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let mut connection = Self {
                address: address.to_owned(),
                input: Input::new(secured(address, stream, credentials).await?),
                db: 0,
            };
            if let Some(password) = &credentials.password {
                let words = [Some("AUTH"), credentials.user.as_deref(), Some(password)];
                if let Reply::Error(error) = connection.ask(&words.into_iter().flatten().collect::<Vec<_>>()).await? {
                    // Only its code, because some errors quote the command.
                    let code = error.split(' ').next().unwrap_or_default();
                    return Err(Error::Temporary(format!("it rejects the user or the password ({code})")));
                }
            }
            Ok(connection)
        };
        let opened =
            timeout(GREETING, open).await.unwrap_or_else(|_| Err(Error::Temporary("it does not answer".into())));
        opened.map_err(|error| Error::Temporary(format!("cannot connect to {address}: {error}")))
    }

    /// Sends commands, and fails at once if the other side closes the connection meanwhile.
    ///
    /// A write alone would not notice that: a proxy that closes a full connection may send no reset, and only stop
    /// reading.
    pub(crate) async fn send(&mut self, commands: &[u8]) -> Result<()> {
        let Input { source, buffer, .. } = &mut self.input;
        let (mut reader, mut writer) = tokio::io::split(source);

        tokio::select! {
            biased;
            sent = send(&mut writer, commands) => Ok(sent?),
            error = read_until_closed(&mut reader, buffer) => Err(error.into()),
        }
    }

    /// Runs a command. An error is a reply.
    pub(crate) async fn ask(&mut self, words: &[&str]) -> Result<Reply> {
        let mut command = Vec::new();
        put_command(&mut command, &words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        self.send(&command).await?;
        self.reply().await
    }

    /// Runs a command that must succeed.
    pub(crate) async fn call(&mut self, words: &[&str]) -> Result<Reply> {
        match self.ask(words).await {
            Ok(Reply::Error(error)) => {
                Err(Error::Temporary(format!("{} answers {} with: {error}", self.address, words[0])))
            }
            Err(error) => Err(Error::Temporary(format!("{} does not answer {}: {error}", self.address, words[0]))),
            reply => reply,
        }
    }

    pub(crate) async fn info(&mut self) -> Result<Info> {
        let late = Error::Temporary(format!("{} does not answer INFO", self.address));
        Ok(Info::of(&timeout(GREETING, self.call(&["INFO"])).await.map_err(|_| late)??))
    }

    /// One section of INFO.
    pub(crate) async fn section(&mut self, name: &str) -> Result<Info> {
        Ok(Info::of(&self.call(&["INFO", name]).await?))
    }

    pub(crate) async fn select(&mut self, db: u16) -> Result<()> {
        if self.db != db {
            self.call(&["SELECT", &db.to_string()]).await?;
            self.db = db;
        }
        Ok(())
    }

    /// The payload of FUNCTION DUMP, unless the node lacks that command.
    pub(crate) async fn libraries(&mut self) -> Result<Option<Reply>> {
        match self.ask(&["FUNCTION", "DUMP"]).await? {
            Reply::Error(error) if error.starts_with("ERR unknown") => Ok(None),
            Reply::Error(error) => {
                Err(Error::Temporary(format!("{} answers FUNCTION DUMP with: {error}", self.address)))
            }
            payload => Ok(Some(payload)),
        }
    }

    /// A page of keys, and the next cursor.
    pub(crate) async fn scan(&mut self, cursor: u64, count: usize) -> Result<(Vec<Vec<u8>>, u64)> {
        let reply = self.call(&["SCAN", &cursor.to_string(), "COUNT", &count.to_string()]).await?;
        let invalid = || Error::Temporary("the reply to SCAN is invalid".into());
        let [next, keys] = reply.items() else { return Err(invalid()) };
        Ok((keys.items().iter().map(|key| key.bytes().to_vec()).collect(), next.text().parse().map_err(|_| invalid())?))
    }

    /// The next reply, after that to ASKING if `is_asking`.
    pub(crate) async fn reply_after(&mut self, is_asking: bool) -> Result<Reply> {
        if is_asking && let Reply::Error(error) = self.reply().await? {
            return Err(Error::Fatal(format!(
                "the source answers ASKING with: {error}; grant the link's user +asking"
            )));
        }
        self.reply().await
    }

    pub(crate) async fn reply(&mut self) -> Result<Reply> {
        read_reply(&mut self.input).await
    }
}

pub(crate) async fn greet(address: &str, credentials: &Credentials) -> Result<(Connection, Info)> {
    let mut connection = Connection::open(address, credentials).await?;
    let info = connection.info().await?;
    Ok((connection, info))
}

/// Like [`greet`], for a connection that reads all keys. Its reads should not decide which of them the source evicts.
pub(crate) async fn greet_as_reader(address: &str, credentials: &Credentials) -> Result<(Connection, Info)> {
    let (mut connection, info) = greet(address, credentials).await?;
    if !info.is_before_7() {
        // Redis 7.0 lacks it, and a user may not have the permission.
        connection.ask(&["CLIENT", "NO-TOUCH", "ON"]).await?;
    }
    Ok((connection, info))
}

/// Keeps the replies that arrive, up to [`READ_AHEAD_BYTES`]. Returns only if the connection ends before that.
async fn read_until_closed(stream: &mut (impl AsyncRead + Unpin), buffer: &mut BytesMut) -> io::Error {
    while buffer.len() < READ_AHEAD_BYTES {
        buffer.reserve(READ_BYTES);
        match stream.read_buf(buffer).await {
            Ok(0) => return io::Error::other(CLOSED),
            Ok(_) => {}
            Err(error) => return error,
        }
    }
    std::future::pending().await
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let sent = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    timeout(SILENCE, sent).await.map_err(|_| io::ErrorKind::TimedOut)?
}

async fn read_reply(input: &mut Input<impl Source>) -> Result<Reply> {
    let not_resp =
        || Error::Temporary("the server does not speak RESP: check the port, and whether it needs TLS".into());

    // A master sends empty lines while it prepares its reply to PSYNC.
    while input.peek(1).await?[0].is_ascii_whitespace() {
        input.advance(1);
    }

    let mut scanner = ReplyScanner::default();
    let length = loop {
        if let Some(length) = scanner.next(&input.buffer).map_err(|_| not_resp())? {
            break length;
        }
        let Awaited { values, line_bytes, string_bytes } = scanner.awaited(&input.buffer);
        let is_endless = input.buffer.len() > LONGEST_REPLY;
        if values > MOST_VALUES || line_bytes > LONGEST_LINE || string_bytes > LARGEST || is_endless {
            return Err(not_resp());
        }
        input.peek(input.buffer.len() + 1).await?;
    };

    let decoded = parse_reply(&input.take(length).await?).ok().flatten();
    decoded.and_then(|(reply, _)| Reply::of(reply)).ok_or_else(not_resp)
}

async fn secured(address: &str, stream: TcpStream, credentials: &Credentials) -> io::Result<Stream> {
    #[cfg(not(madsim))]
    if let Some(pem) = &credentials.authorities {
        let authorities = quorate_common::tls::Authorities::new(pem.as_bytes());
        let authorities = authorities.map_err(|why| io::Error::other(format!("the certificate authority {why}")))?;
        let host = crate::address::host_of(address).unwrap_or_default();
        let known_as = credentials.server_name.as_deref().filter(|_| host.parse::<std::net::IpAddr>().is_ok());
        return authorities
            .connect_either([known_as.unwrap_or(host), host], credentials.identity.as_deref(), stream)
            .await;
    }
    let _ = (address, credentials);
    Ok(Stream::Plain(stream))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn read(bytes: &[u8], piece_bytes: usize) -> Result<Reply> {
        read_reply(&mut Input::new((bytes, piece_bytes))).now_or_never().unwrap()
    }

    #[tokio::test]
    async fn a_blocked_write_notices_that_the_server_has_closed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut connection = Connection::open(&address, &Credentials::default()).await.unwrap();

        // The server keeps its socket, so it sends no reset.
        let (mut server, _) = listener.accept().await.unwrap();
        server.shutdown().await.unwrap();

        let error = connection.send(&vec![0; 64 << 20]).await.unwrap_err().to_string();
        assert!(error.contains(CLOSED), "{error}");
    }

    #[test]
    fn a_reply_may_arrive_in_pieces_after_empty_lines() {
        let bytes = b"\n\n*4\r\n:-7\r\n$-1\r\n*1\r\n$2\r\n\r\n\r\n-ERR \x1b\r\n";
        let inner = Reply::Array(vec![Reply::Text("\r\n".into())]);
        let expected = [Reply::Text("-7".into()), Reply::Null, inner, Reply::Error("ERR \\x1b".into())];
        for piece_bytes in 1..bytes.len() {
            assert_eq!(read(bytes, piece_bytes).unwrap().items(), expected);
        }
    }

    #[test]
    fn a_reply_beyond_the_limits_is_refused_before_it_has_arrived() {
        let long_line = "+".repeat(LONGEST_LINE + 1);
        for start in ["HTTP/1.1", "$1073741825\r\n", "*1048577\r\n", "#t\r\n", &long_line] {
            let error = read(start.as_bytes(), 100).unwrap_err().to_string();
            assert!(error.contains("does not speak RESP"), "{start:.20}: {error}");
        }
    }
}
