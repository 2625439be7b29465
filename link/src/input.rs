//! Buffered input from a file or a socket, and the sink for the commands that are read from it.
//!
//! Invariant: the buffer grows with the bytes that arrive, never with a length that they declare.

use std::io;

use bytes::{Buf, Bytes, BytesMut};

use crate::error::{Error, Result};

/// Maximum length of a line from a server.
pub(crate) const LONGEST_LINE: usize = 4096;

/// A file or a socket from which bytes are read.
pub trait Source: Send {
    /// Appends some bytes, or none at the end.
    fn fill(&mut self, buffer: &mut BytesMut) -> impl Future<Output = io::Result<()>> + Send;
}

/// The receiver of the commands that load data.
pub trait Sink: Send {
    /// Takes whole commands and transactions.
    fn send(&mut self, commands: &[u8]) -> impl Future<Output = Result<()>> + Send;
}

/// Bytes in memory, and the size of the pieces in which they arrive. Tests use it to cut their input anywhere.
impl Source for (&[u8], usize) {
    async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let (unread, piece_bytes) = self;
        let piece = unread.split_off(..unread.len().min(*piece_bytes));
        buffer.extend_from_slice(piece.unwrap_or_default());
        Ok(())
    }
}

impl Sink for Vec<u8> {
    async fn send(&mut self, commands: &[u8]) -> Result<()> {
        self.extend_from_slice(commands);
        Ok(())
    }
}

/// A source with its unread bytes.
pub struct Input<S> {
    pub(crate) source: S,
    pub(crate) buffer: BytesMut,
    /// The offset of the first byte of `buffer` in the file or stream.
    pub(crate) offset: u64,
}

impl<S: Source> Input<S> {
    /// Starts at offset 0.
    pub fn new(source: S) -> Self {
        Self { source, buffer: BytesMut::new(), offset: 0 }
    }

    /// Waits until the buffer has this many bytes. Returns false if the input ends before.
    pub(crate) async fn has(&mut self, bytes: usize) -> Result<bool> {
        while self.buffer.len() < bytes {
            let before = self.buffer.len();
            self.source.fill(&mut self.buffer).await?;
            if self.buffer.len() == before {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits for the next bytes, and returns them without consuming them.
    pub(crate) async fn peek(&mut self, bytes: usize) -> Result<&[u8]> {
        if self.buffer.len() < bytes && !self.has(bytes).await? {
            return Err(Error::Truncated(self.offset));
        }
        Ok(&self.buffer[..bytes])
    }

    /// Skips bytes that are in the buffer.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.buffer.advance(bytes);
        self.offset += bytes as u64;
    }

    /// Waits for the next bytes, and consumes them.
    pub(crate) async fn take(&mut self, bytes: usize) -> Result<Bytes> {
        self.peek(bytes).await?;
        self.offset += bytes as u64;
        Ok(self.buffer.split_to(bytes).freeze())
    }

    /// Consumes lines until one is not empty, and returns that line without its line break.
    pub(crate) async fn line(&mut self) -> Result<Bytes> {
        // The bytes at the start of the buffer that contain no line break.
        let mut searched = 0;
        loop {
            self.peek(searched + 1).await?;
            match self.buffer.iter().take(LONGEST_LINE).position(|byte| *byte == b'\n') {
                Some(end) => {
                    let line = self.take(end + 1).await?;
                    if !line.trim_ascii().is_empty() {
                        return Ok(line.slice_ref(line.trim_ascii_end()));
                    }
                    searched = 0;
                }
                None if self.buffer.len() < LONGEST_LINE => searched = self.buffer.len(),
                None => return Err(Error::Temporary("the server does not speak RESP".into())),
            }
        }
    }
}
