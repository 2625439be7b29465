//! A client connection to another server: a node of a link's source, or a member of another site.
//!
//! Invariant: that server is not trusted, so every wait and every size is bounded.

mod info;
mod reply;

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::keyspace::link::KeyPage;
use quorate_raft::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub(crate) use self::info::{GROUP_ID_CHARS, Info, StreamPosition};
pub(crate) use self::reply::Reply;
use self::reply::read_reply;
use crate::address::Credentials;
use crate::error::{Error, Result};
use crate::input::{Input, Source};

/// How long a node may take to accept a connection, and to answer the first command.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may send nothing. This is Redis' default for replicas.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The least room for one read from the socket.
const READ_BYTES: usize = 16 << 10;
/// Maximum size of the replies that a connection reads while a write is blocked.
const READ_AHEAD_BYTES: usize = 256 << 10;

const CLOSED: &str = "the server has closed the connection";

impl Source for Stream {
    async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        buffer.reserve(READ_BYTES);
        match timeout(SILENCE_TIMEOUT, self.read_buf(buffer)).await.map_err(|_| io::ErrorKind::TimedOut)?? {
            0 => Err(io::Error::other(CLOSED)),
            _ => Ok(()),
        }
    }
}

/// A connection that has logged in.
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
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            let stream = start_tls(address, socket, credentials).await?;

            let mut connection = Self { address: address.to_owned(), input: Input::new(stream), db: 0 };
            connection.log_in(credentials).await?;
            Ok(connection)
        };

        let opened = timeout(GREETING_TIMEOUT, open)
            .await
            .unwrap_or_else(|_| Err(Error::Temporary("it does not answer".into())));
        opened.map_err(|error| Error::Temporary(format!("cannot connect to {address}: {error}")))
    }

    async fn log_in(&mut self, credentials: &Credentials) -> Result<()> {
        let Some(password) = &credentials.password else { return Ok(()) };
        let reply = match &credentials.user {
            Some(user) => self.ask(&["AUTH", user, password]).await?,
            None => self.ask(&["AUTH", password]).await?,
        };

        if let Reply::Error(error) = reply {
            // Only its code is reported, because some errors quote the command.
            let code = error.split(' ').next().unwrap_or_default();
            return Err(Error::Temporary(format!("it rejects the user or the password ({code})")));
        }
        Ok(())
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

    /// Runs a command. If the server rejects it, the result is [`Reply::Error`].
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

    /// Returns the default sections of INFO.
    pub(crate) async fn info(&mut self) -> Result<Info> {
        let late = Error::Temporary(format!("{} does not answer INFO", self.address));
        let reply = timeout(GREETING_TIMEOUT, self.call(&["INFO"])).await.map_err(|_| late)??;
        Ok(Info::of(&reply))
    }

    /// Returns one section of INFO.
    pub(crate) async fn section(&mut self, name: &str) -> Result<Info> {
        Ok(Info::of(&self.call(&["INFO", name]).await?))
    }

    /// Selects a database, unless it is selected already.
    pub(crate) async fn select(&mut self, db: u16) -> Result<()> {
        if self.db != db {
            self.call(&["SELECT", &db.to_string()]).await?;
            self.db = db;
        }
        Ok(())
    }

    /// Returns the payload of FUNCTION DUMP, unless the node lacks that command.
    pub(crate) async fn libraries(&mut self) -> Result<Option<Reply>> {
        match self.ask(&["FUNCTION", "DUMP"]).await? {
            Reply::Error(error) if error.starts_with("ERR unknown") => Ok(None),
            Reply::Error(error) => {
                Err(Error::Temporary(format!("{} answers FUNCTION DUMP with: {error}", self.address)))
            }
            payload => Ok(Some(payload)),
        }
    }

    /// Runs SCAN once.
    pub(crate) async fn scan(&mut self, cursor: u64, count: usize) -> Result<KeyPage> {
        let reply = self.call(&["SCAN", &cursor.to_string(), "COUNT", &count.to_string()]).await?;

        let invalid = || Error::Temporary("the reply to SCAN is invalid".into());
        let [next, keys] = reply.items() else { return Err(invalid()) };
        let next = next.text().parse().map_err(|_| invalid())?;
        Ok(KeyPage { keys: keys.items().iter().map(|key| key.bytes().to_vec()).collect(), next })
    }

    /// Waits for the reply to the oldest command that has none yet.
    pub(crate) async fn reply(&mut self) -> Result<Reply> {
        read_reply(&mut self.input).await
    }
}

/// A connection to a node of the source, and the node's reply to INFO when that connection began.
pub(crate) struct Node {
    pub(crate) connection: Connection,
    pub(crate) info: Info,
}

/// Connects, logs in, and asks for INFO.
pub(crate) async fn greet(address: &str, credentials: &Credentials) -> Result<Node> {
    let mut connection = Connection::open(address, credentials).await?;
    let info = connection.info().await?;
    Ok(Node { connection, info })
}

/// Like [`greet`], for a connection that reads all keys. Its reads should not decide which of them the source evicts.
pub(crate) async fn greet_as_reader(address: &str, credentials: &Credentials) -> Result<Node> {
    let mut node = greet(address, credentials).await?;
    if !node.info.is_before_7() {
        // An error reply is harmless: Redis 7.0 lacks the command, and a user may not have the permission.
        node.connection.ask(&["CLIENT", "NO-TOUCH", "ON"]).await?;
    }
    Ok(node)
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

/// Writes and flushes bytes.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let sent = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    timeout(SILENCE_TIMEOUT, sent).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Starts TLS on a socket, if the credentials ask for it.
async fn start_tls(address: &str, stream: TcpStream, credentials: &Credentials) -> io::Result<Stream> {
    #[cfg(not(madsim))]
    if let Some(pem) = &credentials.authorities {
        let authorities = quorate_common::tls::Authorities::new(pem.as_bytes());
        let authorities = authorities.map_err(|why| io::Error::other(format!("the certificate authority {why}")))?;

        // See `Credentials::server_name`.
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
    use super::*;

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
}
