//! Decrypts and decompresses a stream, as far as its first bytes ask for that.

use std::io::{self, BufReader, Cursor, Read};

use age::stream::StreamReader;
use age::{DecryptError, Decryptor};
use flate2::read::MultiGzDecoder;

use super::keys::{Keys, key_error};

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// age itself reads a header of any length. This is enough for a file that was encrypted for 150 keys.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Reads the content of a file that may be packed.
///
/// A damaged or incomplete layer causes an error of the kind `InvalidData`. Only the end of the content proves that a
/// layer is whole.
pub struct Unpacker<R>(Decompressor<Peeked<Decrypter<Peeked<R>>>>);

enum Decompressor<R> {
    None(R),
    Gzip(Box<MultiGzDecoder<R>>),
}

enum Decrypter<R> {
    None(R),
    Age(Box<StreamReader<BufReader<R>>>),
}

impl<R: Read> Unpacker<R> {
    /// Reads the start of the file.
    ///
    /// # Errors
    /// If that is unreadable or damaged, or if this process [lacks the key](super::is_key_error).
    pub fn new(input: R) -> io::Result<Self> {
        let input = Peeked::new(Decrypter::new(input)?, GZIP_MAGIC.len())?;
        Ok(Self(if input.start() == GZIP_MAGIC {
            Decompressor::Gzip(Box::new(MultiGzDecoder::new(input)))
        } else {
            Decompressor::None(input)
        }))
    }
}

impl<R: Read> Decrypter<Peeked<R>> {
    fn new(input: R) -> io::Result<Self> {
        let input = Peeked::new(input, MAX_HEADER_BYTES)?;
        if !input.start().starts_with(AGE_MAGIC) {
            return Ok(Self::None(input));
        }

        let mut lines = input.start().split_inclusive(|byte| *byte == b'\n');
        let has_whole_header = lines.any(|line| line.starts_with(b"---") && line.ends_with(b"\n"));
        if !has_whole_header {
            return Err(damaged("the header of its encryption has no end"));
        }
        let decryptor = Decryptor::new_buffered(BufReader::new(input)).map_err(header_error)?;

        let Some(keys) = Keys::read()? else {
            return Err(key_error("it is encrypted, and no backup-key-file was given".to_owned()));
        };
        match decryptor.decrypt(keys.identities.iter().map(|identity| identity as &dyn age::Identity)) {
            Ok(reader) => Ok(Self::Age(Box::new(reader))),
            Err(DecryptError::NoMatchingKeys) => {
                Err(key_error(format!("it is encrypted with a key that is not in {}", keys.file.display())))
            }
            Err(error) => Err(header_error(error)),
        }
    }
}

impl<R: Read> Read for Unpacker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Decompressor::None(input) => input.read(buffer),
            Decompressor::Gzip(decoder) => decoder.read(buffer).map_err(layer_error),
        }
    }
}

impl<R: Read> Read for Decrypter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::None(input) => input.read(buffer),
            Self::Age(reader) => reader.read(buffer).map_err(layer_error),
        }
    }
}

/// An input whose first bytes were read ahead.
struct Peeked<R> {
    start: Cursor<Vec<u8>>,
    /// `None` after its end, because some inputs must not be read again then.
    rest: Option<R>,
}

impl<R: Read> Peeked<R> {
    /// Reads this many bytes ahead, unless the input is shorter.
    fn new(mut input: R, bytes: usize) -> io::Result<Self> {
        let mut start = Vec::with_capacity(bytes);
        input.by_ref().take(bytes as u64).read_to_end(&mut start)?;

        let rest = (start.len() == bytes).then_some(input);
        Ok(Self { start: Cursor::new(start), rest })
    }

    fn start(&self) -> &[u8] {
        self.start.get_ref()
    }
}

impl<R: Read> Read for Peeked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let of_start = self.start.read(buffer)?;
        if of_start > 0 || buffer.is_empty() {
            return Ok(of_start);
        }

        let Some(rest) = &mut self.rest else { return Ok(0) };
        let of_rest = rest.read(buffer)?;
        if of_rest == 0 {
            self.rest = None;
        }
        Ok(of_rest)
    }
}

/// A layer is damaged or incomplete.
#[derive(Debug, thiserror::Error)]
#[error("the file is damaged or incomplete: {0}")]
struct Damage(String);

fn damaged(what: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Damage(what.to_string()))
}

fn header_error(error: DecryptError) -> io::Error {
    match error {
        DecryptError::Io(error) => layer_error(error),
        DecryptError::UnknownFormat => io::Error::new(
            io::ErrorKind::InvalidInput,
            "it has an unknown version of age: use the release that wrote it",
        ),
        _ => damaged("the header of its encryption is invalid"),
    }
}

/// Separates damage from failures of the input. Callers must never see `UnexpectedEof`: after the last byte of the
/// content, they would take it for the proper end.
fn layer_error(error: io::Error) -> io::Error {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};

    let is_reported = error.get_ref().is_some_and(|cause| cause.is::<Damage>());
    let is_damage = matches!(error.kind(), InvalidData | InvalidInput | UnexpectedEof);
    if is_damage && !is_reported { damaged(error) } else { error }
}
