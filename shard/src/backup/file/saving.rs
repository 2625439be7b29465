//! Saves a backup in a local file or in a store, and gives it its final name.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use quorate_storage::disk::OsDisk;
use quorate_storage::space::Leave;
use uuid::Uuid;

use super::copying::copy;
use super::error::{FileError, io_error};
use super::loader::{command_with_keys, loaded_facts, test_load};
use super::reading::{Facts, Start};
use super::write_back::WriteBack;
use crate::objects::{self, Upload};
use crate::packing::Packing;

/// What to do if the destination exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Keep it and fail.
    Kept,
    /// Replace it.
    Replaced,
}

/// A backup on its way to a store. The separate process loads it meanwhile, so that it needs no local disk.
#[derive(Debug)]
struct Remote {
    upload: Upload,
    /// It closes before the process is awaited.
    to_loader: UnixStream,
    loader: Loader,
}

/// That process. It has normal priority, because the member holds its view until the last byte is read.
#[derive(Debug)]
struct Loader(Option<Child>);

impl Remote {
    fn begin(path: &Path, estimated_bytes: u64) -> io::Result<Option<Self>> {
        let Some(upload) = Upload::begin_sized(path, estimated_bytes)? else { return Ok(None) };
        let mut command = command_with_keys()?;
        command.args(["backup", "verify", "--json", "-"]);
        // A pipe would end this process with a signal if the other one ends early.
        let (to_loader, input) = UnixStream::pair()?;
        let child = command.stdin(OwnedFd::from(input)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        Ok(Some(Self { upload, to_loader, loader: Loader(Some(child)) }))
    }

    fn commit(mut self, path: &Path, existing: Existing) -> Result<Facts, FileError> {
        drop(self.to_loader);
        let facts = loaded_facts(path, self.loader.0.take().expect("it has not ended").wait_with_output())?;
        if existing == Existing::Kept && objects::exists(path).map_err(io_error("find", path))? {
            return Err(FileError::Exists { path: path.to_owned() });
        }
        self.upload.finish().map(|()| facts).map_err(io_error("write", path))
    }
}

impl Write for Remote {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // If the process has ended, its output says why.
        let _ = self.to_loader.write_all(bytes);
        self.upload.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        let _ = self.0.take().map(Child::wait_with_output);
    }
}

/// A backup that does not have its name yet.
#[derive(Debug)]
pub struct Saved {
    remote: Option<Remote>,
    /// The temporary name of a local one.
    part: PathBuf,
    path: PathBuf,
    facts: Facts,
    /// By the names of the tenants.
    #[cfg_attr(madsim, expect(dead_code, reason = "the simulator takes no automatic backups"))]
    pub(in crate::backup) starts: BTreeMap<String, Start>,
    named: bool,
}

impl Saved {
    /// The metadata read while it was saved.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Loads the backup in a separate process and then gives it its final name. Removes it on failure.
    ///
    /// # Errors
    /// If it cannot be loaded, if the destination exists, or if the file system fails.
    pub fn commit(mut self, existing: Existing) -> Result<Facts, FileError> {
        if let Some(remote) = self.remote.take() {
            return remote.commit(&self.path, existing);
        }

        let read = test_load(&self.part)?;
        if read != self.facts {
            let why = "its content differs from what was written".to_owned();
            return Err(FileError::TestLoad { path: self.part.clone(), why });
        }
        match existing {
            Existing::Replaced => fs::rename(&self.part, &self.path),
            Existing::Kept => rename_new(&self.part, &self.path),
        }
        .map_err(|source| match source.kind() {
            io::ErrorKind::AlreadyExists => FileError::Exists { path: self.path.clone() },
            _ => io_error("rename", &self.part)(source),
        })?;
        self.named = true;
        sync_dir(&self.path)?;
        Ok(read)
    }
}

impl Drop for Saved {
    fn drop(&mut self) {
        if !self.named {
            let _ = fs::remove_file(&self.part);
        }
    }
}

/// Renames a file, failing if the destination exists.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
    {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        use rustix::io::Errno;
        match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            // Not every file system supports it.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {}
            renamed => return Ok(renamed?),
        }
    }
    if to.exists() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    fs::rename(from, to)
}

fn sync_dir(path: &Path) -> Result<(), FileError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}

/// Saves a stream as a backup, verifies it on the way, and syncs it. Calls `progress` with the number of chunks
/// received, their total number, and the bytes received.
///
/// # Errors
/// If the stream is no valid backup, ends early, or cannot be written. The file is removed then.
pub fn save(path: &Path, input: impl Read, progress: impl FnMut(u64, u64, u64)) -> Result<Saved, FileError> {
    save_packed(path, input, &Packing::PLAIN, 0, progress)
}

/// Like [`save`], with compression or encryption. `estimated_bytes` is the size of the data, from which an upload
/// chooses that of its parts, or 0 if it is unknown.
///
/// # Errors
/// As [`save`].
pub fn save_packed(
    path: &Path,
    input: impl Read,
    packing: &Packing,
    estimated_bytes: u64,
    mut progress: impl FnMut(u64, u64, u64),
) -> Result<Saved, FileError> {
    if let Some(mut remote) = Remote::begin(path, estimated_bytes).map_err(io_error("write", path))? {
        let (facts, starts) = copy(path, input, &mut remote, path, packing, &mut progress)?;
        return Ok(Saved {
            remote: Some(remote),
            part: PathBuf::new(),
            path: path.to_owned(),
            facts,
            starts,
            named: false,
        });
    }

    // A unique name, in case two processes write to the same destination.
    let own = Uuid::new_v4().simple().to_string();
    let mut part: OsString = path.as_os_str().to_owned();
    part.push(format!(".{}.part", &own[..8]));
    let part = PathBuf::from(part);
    // The file contains all keys and their hash seed, so only the owner may read it.
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.open(&part).map_err(io_error("write", &part))?;
    let guard = Unfinished(&part);
    let mut output = BackupOutput { file: WriteBack::new(&file), path: &part };
    let (facts, starts) = copy(path, input, &mut output, &part, packing, &mut progress)?;
    file.sync_all().map_err(io_error("sync", &part))?;
    std::mem::forget(guard);
    Ok(Saved { remote: None, part, path: path.to_owned(), facts, starts, named: false })
}

/// A file that fails before its disk is full, because a member may use the same disk.
struct BackupOutput<'a> {
    file: WriteBack<'a>,
    path: &'a Path,
}

impl Write for BackupOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Leave::Margin.check(&OsDisk, self.path, bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Removes the file on drop, unless the value is forgotten.
struct Unfinished<'p>(&'p Path);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.0);
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::{Keyspace, Proto, Stamp, UnitHead, UnitKind, encode_create_unit, encode_entry, encode_unit};
    use quorate_raft::Capture;

    use super::*;
    use crate::backup::{Source, verify};
    use crate::shard::engine::state_of;

    fn source(keys: usize) -> Source {
        let mut keyspace = Keyspace::new(1, [0, 0]);
        let value = vec![b'v'; 300];
        let units: Vec<bytes::Bytes> = std::iter::once(encode_create_unit(4, [7, 8]))
            .chain((0..keys).map(|n| {
                let key = format!("key:{n}");
                let args: [&[u8]; 3] = [b"SET", key.as_bytes(), &value];
                let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
                encode_unit(head, [((n % 2) as u16, &args[..])].into_iter())
            }))
            .collect();
        let mut entry = bytes::BytesMut::new();
        encode_entry(Stamp { era: 0, time_ms: 5, seed: 6 }, &units, &mut entry);
        keyspace.apply(&entry, false).unwrap();
        let view = state_of(keyspace.view());
        Source::new([3; 16], 2, 1_763_697_401_000, Capture { index: 9, term: 4, leader: 1, view })
    }

    #[test]
    fn a_saved_backup_can_be_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let mut is_complete = false;
        let saved = save(&path, source(5000).into_read(), |chunks, of, _| is_complete = chunks == of).unwrap();
        assert!(is_complete, "the last report of progress has all chunks");
        assert!(!path.exists(), "it has its name only after it was loaded");
        let facts = verify(&saved.part).unwrap();
        assert_eq!(&facts, saved.facts());
        assert_eq!((facts.keys, facts.databases.as_slice()), (5000, &[2500, 2500, 0, 0][..]));
        assert_eq!((facts.index, facts.term, facts.member), (9, 4, 2));
        assert_eq!(facts.bytes, fs::metadata(&saved.part).unwrap().len());
        drop(saved);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left of what was not loaded");
    }

    #[test]
    fn concurrent_backups_to_the_same_name_do_not_interfere() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let first = save(&path, source(50).into_read(), |_, _, _| ()).unwrap();
        let second = save(&path, source(5000).into_read(), |_, _, _| ()).unwrap();
        assert_eq!(verify(&first.part).unwrap().keys, 50);
        assert_eq!(verify(&second.part).unwrap().keys, 5000);
        rename_new(&first.part, &path).unwrap();
        let refused = rename_new(&second.part, &path).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(verify(&path).unwrap().keys, 50);
    }

    #[test]
    fn a_stream_that_breaks_off_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let error = save(&dir.path().join("b"), source(5000).into_read().take(40_000), |_, _, _| ()).unwrap_err();
        assert!(error.to_string().contains("incomplete"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
