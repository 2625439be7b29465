//! Verifies a backup while it packs it and copies it to an output.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use quorate_storage::backup::{BackupError, Reader};

use super::error::{FileError, io_error};
use super::reading::{Facts, Listed, Start, read_files};
use crate::catalog::DEFAULT_TENANT;
use crate::packing::{Packer, Packing};

/// Verifies the backup `path` while it copies it to `output`. Errors of the output mention `output_name`.
pub(super) fn copy(
    path: &Path,
    input: impl Read,
    output: &mut dyn Write,
    output_name: &Path,
    packing: &Packing,
    progress: &mut impl FnMut(u64, u64, u64),
) -> Result<(Facts, BTreeMap<String, Start>), FileError> {
    let stored = CountedOutput { output, bytes: 0, has_failed: false };
    let mut packer = Packer::new(stored, packing).map_err(io_error("write", output_name))?;

    let mut starts = BTreeMap::new();
    let (read, written) = {
        let mut tee = Tee { input, output: BufWriter::with_capacity(1 << 20, &mut packer), failed: None };
        let read = read_through(&mut tee, &mut starts, progress);
        (read, tee.failed.take().map_or_else(|| tee.output.flush(), Err))
    };

    written.map_err(io_error("write", output_name))?;
    let facts = read.map_err(FileError::broken(path))?;
    let stored = packer.finish().map_err(io_error("write", output_name))?;
    Ok((Facts { bytes: stored.bytes, ..facts }, starts))
}

/// Measures the size of a file. It accepts nothing after an error, because buffers and compressors write once more when
/// they are dropped, and a store would repeat all its attempts.
struct CountedOutput<'a> {
    output: &'a mut dyn Write,
    bytes: u64,
    has_failed: bool,
}

impl Write for CountedOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.has_failed {
            return Err(io::Error::other("an earlier write has failed"));
        }
        self.output.write_all(bytes).inspect_err(|_| self.has_failed = true)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

fn read_through(
    input: impl Read,
    starts: &mut BTreeMap<String, Start>,
    progress: &mut impl FnMut(u64, u64, u64),
) -> Result<Facts, BackupError> {
    read_files(
        Reader::open(input)?,
        |error| error,
        |reader, Listed { tenant, .. }| {
            let name = tenant.map_or(DEFAULT_TENANT, |tenant| &tenant.name);
            starts.extend(Start::of(reader.head()).map(|start| (name.to_owned(), start)));
            let mut chunks = 0;
            while reader.next_chunk()?.is_some() {
                chunks += 1;
                progress(chunks, reader.head().chunks, reader.position());
            }
            Ok(())
        },
    )
}

/// Writes everything that is read through it to a file.
struct Tee<'a, R> {
    input: R,
    output: BufWriter<&'a mut dyn Write>,
    /// The write error, because the reader sees only that something failed.
    failed: Option<io::Error>,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.output.write_all(&buffer[..read]).map_err(|error| {
            let kind = error.kind();
            self.failed = Some(error);
            io::Error::from(kind)
        })?;
        Ok(read)
    }
}
