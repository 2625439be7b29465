//! The exchange with the target server of a MIGRATE. Every step has a timeout.
//!
//! The target's replies are not trusted: their length is limited, and only `+OK` means that it has a key.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::error::CmdError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;

use super::Plan;

/// Maximum number of bytes sent in one step, and the size of the buffer.
const STEP_BYTES: usize = 64 << 10;
/// Maximum length of a reply line.
const LINE_BYTES: usize = 4 << 10;

/// Why the exchange has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TargetError {
    /// Redis' error text.
    #[error("IOERR error or timeout connecting to the client")]
    Connect,
    /// Redis' error text.
    #[error("IOERR error or timeout writing to target instance")]
    Write,
    /// Redis' error text.
    #[error("IOERR error or timeout reading to target instance")]
    Read,
    /// The target rejected AUTH or SELECT.
    #[error("{}", replied_with(.0))]
    Refused(Bytes),
}

impl From<TargetError> for CmdError {
    fn from(broken: TargetError) -> Self {
        Self::new(broken.to_string())
    }
}

/// Redis' text for an error of the target.
pub(super) fn replied_with(line: &[u8]) -> String {
    format!("ERR Target instance replied with error: {}", String::from_utf8_lossy(line))
}

/// The target's reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Ok,
    /// The error line without its dash.
    Error(Bytes),
}

/// The connection to the target.
pub(super) struct Target<S> {
    stream: S,
    timeout: Duration,
    out: BytesMut,
    input: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Target<S> {
    pub(super) fn new(stream: S, timeout: Duration) -> Self {
        Self { stream, timeout, out: BytesMut::new(), input: BytesMut::new() }
    }

    /// Authenticates and selects the database. No key may be sent before both succeed, or it could end up in the wrong
    /// database.
    pub(super) async fn greet(&mut self, plan: &Plan) -> Result<(), TargetError> {
        if let Some(password) = &plan.password {
            let words = [Some(&b"AUTH"[..]), plan.user.as_deref(), Some(&password[..])];
            let words: Vec<&[u8]> = words.into_iter().flatten().collect();
            self.command(&words).await?;
        }
        self.command(&[b"SELECT", plan.db.to_string().as_bytes()]).await?;
        self.flush().await?;
        for _ in 0..1 + usize::from(plan.password.is_some()) {
            if let Answer::Error(line) = self.answer().await? {
                return Err(TargetError::Refused(line));
            }
        }
        Ok(())
    }

    /// Sends or buffers a command. Long arguments are sent without a copy.
    pub(super) async fn command(&mut self, words: &[&[u8]]) -> Result<(), TargetError> {
        self.put(format!("*{}\r\n", words.len()).as_bytes()).await?;
        self.words(words).await
    }

    /// Sends a RESTORE whose payload has this size, and arrives in pieces.
    pub(super) async fn restore(
        &mut self,
        key: &[u8],
        ttl: &str,
        size: u64,
        mut pieces: Receiver<Bytes>,
        replace: bool,
    ) -> Result<(), TargetError> {
        self.put(if replace { b"*5\r\n" } else { b"*4\r\n" }).await?;
        self.words(&[b"RESTORE", key, ttl.as_bytes()]).await?;
        self.put(format!("${size}\r\n").as_bytes()).await?;
        let mut left = size;
        while let Some(piece) = pieces.recv().await {
            // With a wrong size, the target would run a part of the value as commands.
            left = left.checked_sub(piece.len() as u64).ok_or(TargetError::Write)?;
            self.put(&piece).await?;
        }
        if left > 0 {
            return Err(TargetError::Write);
        }
        self.put(if replace { b"\r\n$7\r\nREPLACE\r\n" } else { b"\r\n" }).await
    }

    async fn words(&mut self, words: &[&[u8]]) -> Result<(), TargetError> {
        for word in words {
            self.put(format!("${}\r\n", word.len()).as_bytes()).await?;
            self.put(word).await?;
            self.put(b"\r\n").await?;
        }
        Ok(())
    }

    async fn put(&mut self, bytes: &[u8]) -> Result<(), TargetError> {
        if self.out.len() + bytes.len() <= STEP_BYTES {
            self.out.extend_from_slice(bytes);
            return Ok(());
        }
        let gathered = self.out.split();
        for step in std::iter::once(&gathered[..]).chain(bytes.chunks(STEP_BYTES)) {
            self.write(step).await?;
        }
        Ok(())
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), TargetError> {
        let sent = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        match tokio::time::timeout(self.timeout, sent).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(TargetError::Write),
        }
    }

    /// Sends the buffered bytes.
    pub(super) async fn flush(&mut self) -> Result<(), TargetError> {
        let gathered = self.out.split();
        self.write(&gathered).await
    }

    /// Reads the next reply. Anything other than `+OK` or an error ends the exchange, because later replies could not
    /// be trusted either.
    pub(super) async fn answer(&mut self) -> Result<Answer, TargetError> {
        let line = self.line().await?;
        match &line[..] {
            b"+OK" => Ok(Answer::Ok),
            [b'-', ..] => Ok(Answer::Error(line.slice(1..))),
            _ => Err(TargetError::Refused(line)),
        }
    }

    async fn line(&mut self) -> Result<Bytes, TargetError> {
        let mut searched = 0;
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.input[searched..]) {
                let line = self.input.split_to(searched + end + 1).freeze();
                let end = line.len() - if line.ends_with(b"\r\n") { 2 } else { 1 };
                return Ok(line.slice(..end));
            }
            searched = self.input.len();
            if searched > LINE_BYTES {
                return Err(TargetError::Read);
            }
            match tokio::time::timeout(self.timeout, self.stream.read_buf(&mut self.input)).await {
                Ok(Ok(read)) if read > 0 => {}
                _ => return Err(TargetError::Read),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn pair(timeout: Duration) -> (Target<tokio::io::DuplexStream>, tokio::io::DuplexStream) {
        let (ours, theirs) = tokio::io::duplex(1 << 10);
        (Target::new(ours, timeout), theirs)
    }

    fn plan(line: &str) -> Plan {
        let line: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        Plan::parse(&line).unwrap()
    }

    async fn greeted(line: &str, answers: &[u8]) -> (Result<(), TargetError>, String) {
        let (mut target, mut theirs) = pair(TIMEOUT);
        theirs.write_all(answers).await.unwrap();
        let done = target.greet(&plan(line)).await;
        drop(target);
        let mut heard = String::new();
        theirs.read_to_string(&mut heard).await.unwrap();
        (done, heard)
    }

    #[tokio::test]
    async fn it_authenticates_and_selects_before_anything_else() {
        let (done, heard) = greeted("migrate h 1 k 7 0", b"+OK\r\n").await;
        assert_eq!((done, &heard[..]), (Ok(()), "*2\r\n$6\r\nSELECT\r\n$1\r\n7\r\n"));
        let (done, heard) = greeted("migrate h 1 k 0 0 auth pw", b"+OK\r\n+OK\r\n").await;
        assert_eq!(done, Ok(()));
        assert!(heard.starts_with("*2\r\n$4\r\nAUTH\r\n$2\r\npw\r\n*2\r\n$6\r\nSELECT"), "{heard}");
        let (done, heard) = greeted("migrate h 1 k 0 0 auth2 me pw", b"-WRONGPASS no\r\n-NOAUTH no\r\n").await;
        assert_eq!(done, Err(TargetError::Refused(Bytes::from_static(b"WRONGPASS no"))));
        assert!(heard.starts_with("*3\r\n$4\r\nAUTH\r\n$2\r\nme\r\n$2\r\npw\r\n"), "{heard}");
        let (done, _) = greeted("migrate h 1 k 99 0", b"-ERR DB index is out of range\r\n").await;
        let error = CmdError::from(done.unwrap_err());
        assert_eq!(error.text(), "ERR Target instance replied with error: ERR DB index is out of range");
    }

    #[tokio::test]
    async fn only_ok_means_ok() {
        let (mut target, mut theirs) = pair(TIMEOUT);
        theirs.write_all(b"+OK\r\n-BUSYKEY no\r\n+OK\n+QUEUED\r\n").await.unwrap();
        assert_eq!(target.answer().await, Ok(Answer::Ok));
        assert_eq!(target.answer().await, Ok(Answer::Error(Bytes::from_static(b"BUSYKEY no"))));
        assert_eq!(target.answer().await, Ok(Answer::Ok));
        assert_eq!(target.answer().await, Err(TargetError::Refused(Bytes::from_static(b"+QUEUED"))));
        theirs.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap();
        assert!(matches!(target.answer().await, Err(TargetError::Refused(_))));
        theirs.write_all(b"+O").await.unwrap();
        drop(theirs);
        assert_eq!(target.answer().await, Err(TargetError::Read), "half a line");
    }

    #[tokio::test]
    async fn an_endless_line_is_an_error() {
        let (mut target, mut theirs) = pair(TIMEOUT);
        let endless = tokio::spawn(async move { while theirs.write_all(b"-aaaaaaaaaaaaaaa").await.is_ok() {} });
        assert_eq!(target.answer().await, Err(TargetError::Read));
        drop(target);
        endless.await.unwrap();
    }

    #[tokio::test]
    async fn a_silent_target_times_out() {
        let (mut target, _theirs) = pair(Duration::from_millis(1));
        assert_eq!(target.answer().await, Err(TargetError::Read));
        // More than the pipe holds, with no reader.
        let long = vec![b'x'; 3 * STEP_BYTES];
        assert_eq!(target.command(&[b"RESTORE", &long]).await, Err(TargetError::Write));
    }

    #[tokio::test]
    async fn long_arguments_arrive_complete() {
        let (mut target, mut theirs) = pair(TIMEOUT);
        let long: Vec<u8> = (0..3 * STEP_BYTES + 5).map(|at| at as u8).collect();
        let words: [&[u8]; 3] = [b"RESTORE", b"k", &long];
        let mut wanted = BytesMut::new();
        quorate_common::resp::encode_command(&words, &mut wanted);
        quorate_common::resp::encode_command(&[b"PING"], &mut wanted);
        let heard = tokio::spawn(async move {
            let mut heard = Vec::new();
            theirs.read_to_end(&mut heard).await.unwrap();
            heard
        });
        target.command(&words).await.unwrap();
        target.command(&[b"PING"]).await.unwrap();
        target.flush().await.unwrap();
        drop(target);
        assert_eq!(heard.await.unwrap(), wanted);
    }
}
