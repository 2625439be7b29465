//! Writes a large file without leaving one large sync for its end.
//!
//! A member's log may share the disk, and its syncs would wait behind that one for tens of milliseconds or more.

use std::fs::File;
use std::io::{self, Write};

/// The file is synced after this many bytes.
const SYNC_BYTES: usize = 2 << 20;

/// A file that is synced in steps while it grows. The caller syncs the last step.
#[doc(hidden)]
pub struct WriteBack<'a> {
    file: &'a File,
    unsynced_bytes: usize,
}

impl<'a> WriteBack<'a> {
    /// Continues a file.
    pub fn new(file: &'a File) -> Self {
        Self { file, unsynced_bytes: 0 }
    }
}

impl Write for WriteBack<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }

        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
