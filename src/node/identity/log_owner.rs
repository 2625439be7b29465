//! Ties a member's identity to its log.
//!
//! A member with a missing log, or with that of another member, has forgotten its votes and the entries that it has
//! acknowledged. It could make the group lose acknowledged writes, so it must not start. Each side therefore names the
//! other: the identity has the log's salt, and the file `OWNER` in the log's folder describes the member.

use std::io;

use anyhow::Context;
use quorate_storage::codec::{self, CodecError};
use quorate_storage::disk::{read_file, write_file_atomically};
use quorate_storage::identity::DataDir;
use quorate_storage::wal::Inspection;

use super::{HAS_LOG, MemberIdentity};
use crate::node::damage;
use crate::node::layout::{BEGUN_MARKER, LOG_DIR};

const OWNER_FILE: &str = "OWNER";
const OWNER_FORMAT: u8 = 1;
const MAX_OWNER_BYTES: usize = 4096;

/// The content of [`OWNER_FILE`]. It is a stored format, and also appears in errors.
fn describe(identity: &MemberIdentity) -> String {
    format!("member {} of group {}, incarnation {}", identity.member, identity.cluster, identity.incarnation)
}

/// Records that the member owns the log with this salt. From then on, it is no founder any more.
pub(in crate::node) fn record(dir: &DataDir, identity: &MemberIdentity, salt: u64) -> anyhow::Result<()> {
    let owner_file = dir.path().join(LOG_DIR).join(OWNER_FILE);
    if dir.disk().open(&owner_file).is_err() {
        let content = codec::encode(OWNER_FORMAT, &describe(identity))?;
        write_file_atomically(&**dir.disk(), &owner_file, &content)
            .with_context(|| format!("cannot write {}", owner_file.display()))?;
    }

    let with_log = MemberIdentity { flags: HAS_LOG, log_salt: Some(salt), ..*identity }.to_stored();
    if with_log != identity.to_stored() {
        dir.save(&with_log)?;
    }
    Ok(())
}

/// Call this for a directory without an identity. Rejects it if it has a log, which a new member would take for its
/// own.
pub(super) fn check_has_no_log(dir: &DataDir) -> anyhow::Result<()> {
    if has_log(dir) || dir.disk().open(&dir.path().join(BEGUN_MARKER)).is_ok() {
        return Err(damage::error(format!(
            "{0} holds the log of a member, but the file IDENTITY is missing: restore this file, or empty the \
             directory to start as a new member",
            dir.path().display(),
        )));
    }
    Ok(())
}

/// Rejects a directory whose log is missing or belongs to another member.
pub(in crate::node) fn check(dir: &DataDir, identity: &MemberIdentity) -> anyhow::Result<()> {
    check_log_exists(dir, identity)?;
    check_salt(dir, identity)?;
    check_owner_file(dir, identity)
}

fn check_log_exists(dir: &DataDir, identity: &MemberIdentity) -> anyhow::Result<()> {
    if identity.has_run_before() && !has_log(dir) {
        return Err(damage::error(format!(
            "the log of member {0} is gone from {1}: the member must not run under this id again. Remove it from the \
             cluster (quorate member remove {0}), empty the data directory, and let it join again with --join",
            identity.member,
            dir.path().join(LOG_DIR).display(),
        )));
    }
    Ok(())
}

fn check_salt(dir: &DataDir, identity: &MemberIdentity) -> anyhow::Result<()> {
    let log_dir = dir.path().join(LOG_DIR);
    // Opening the log later reports unreadable files with more detail.
    let actual = Inspection::salt(&**dir.disk(), &log_dir).ok().flatten();

    if let (Some(expected), Some(actual)) = (identity.log_salt, actual)
        && expected != actual
    {
        return Err(damage::error(format!(
            "{} belongs to {}, but the files in {} belong to another log: restore the log and the IDENTITY file of the \
             same member",
            dir.path().display(),
            describe(identity),
            log_dir.display(),
        )));
    }
    Ok(())
}

fn check_owner_file(dir: &DataDir, identity: &MemberIdentity) -> anyhow::Result<()> {
    let file = dir.path().join(LOG_DIR).join(OWNER_FILE);
    let bytes = match read_file(&**dir.disk(), &file) {
        // Older versions did not write the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => bytes.with_context(|| format!("cannot read {}", file.display()))?,
    };

    match codec::decode::<String>(OWNER_FORMAT, &bytes, MAX_OWNER_BYTES) {
        Ok(owner) if owner == describe(identity) => Ok(()),
        Ok(owner) => Err(damage::error(format!(
            "{} belongs to {}, but its log belongs to {owner}: restore the log and the IDENTITY file of the same \
             member",
            dir.path().display(),
            describe(identity),
        ))),
        // A newer release has written the file, which is no damage.
        Err(error @ CodecError::Version { .. }) => {
            Err(error).with_context(|| format!("cannot read {}", file.display()))
        }
        Err(error) => {
            Err(damage::error(format!("{}, which names the owner of the log, is corrupt: {error}", file.display())))
        }
    }
}

fn has_log(dir: &DataDir) -> bool {
    let names = dir.disk().list(&dir.path().join(LOG_DIR)).unwrap_or_default();
    names.iter().any(|name| name.ends_with(".wal"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use quorate_storage::disk::Disk;
    use quorate_storage::memdisk::MemDisk;
    use quorate_storage::wal::{Wal, WalConfig};
    use uuid::Uuid;

    use super::*;
    use crate::node::identity::read;

    #[test]
    fn the_owner_file_has_the_documented_format() {
        let cluster = Uuid::from_u128(0xabcd);
        let incarnation = Uuid::from_u128(0x1234);
        let found =
            MemberIdentity { cluster, member: 3, incarnation, flags: HAS_LOG, log_salt: None, is_witness: false };
        let bytes = codec::encode(OWNER_FORMAT, &describe(&found)).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../../tests/formats/owner-v1.hex").split_whitespace().collect::<String>());
        let read: String = codec::decode(OWNER_FORMAT, &bytes, MAX_OWNER_BYTES).unwrap();
        assert_eq!(read, describe(&found));
    }

    #[test]
    fn the_identity_of_an_older_version_is_read_and_gets_the_mark_of_its_log_at_the_next_start() {
        let disk = Arc::new(MemDisk::new());
        let dir = DataDir::open(disk.clone(), Path::new("/data")).unwrap();
        let create_log = |salt| {
            let config = WalConfig { segment_bytes: 4096, salt: Some(salt), ..WalConfig::default() };
            let log = Path::new("/data").join(LOG_DIR);
            disk.list(&log).unwrap_or_default().iter().for_each(|name| disk.remove(&log.join(name)).unwrap());
            Wal::open_manual(disk.clone(), &log, config, Box::new(|| {})).map(drop).unwrap();
        };

        create_log(7);
        let old = MemberIdentity {
            is_witness: false,
            cluster: Uuid::from_u128(1),
            member: 3,
            incarnation: Uuid::from_u128(2),
            flags: HAS_LOG,
            log_salt: None,
        };
        dir.save(&old.to_stored()).unwrap();
        let found = read(&dir).unwrap().unwrap();
        assert_eq!(found.log_salt, None);
        check(&dir, &found).unwrap();

        record(&dir, &found, 7).unwrap();
        let found = read(&dir).unwrap().unwrap();
        assert_eq!(found.log_salt, Some(7));
        check(&dir, &found).unwrap();

        // Another log without an owner file.
        create_log(8);
        let error = check(&dir, &found).unwrap_err();
        assert!(damage::is_damage(&error) && error.to_string().contains("to another log"), "{error}");
    }
}
