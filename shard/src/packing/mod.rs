//! Compresses and encrypts backups and archives of changes: first with gzip, then with age. Each step is optional.
//!
//! Both formats are unchanged, so `age --decrypt` and `gunzip` open the files. Readers recognize each layer by its
//! first bytes, so they need no option, and plain files pass through. Either direction takes less than 1 MB of memory.
//! All functions block.
//!
//! | module | contents |
//! |---|---|
//! | `keys` | the key file of this process |
//! | `packer` | writes |
//! | `unpacker` | reads |

mod keys;
mod packer;
mod unpacker;

use std::io::{self, Write};

use quorate_common::config::Settings;
use quorate_keyspace::level::{self, Level};

pub(crate) use self::keys::key_file;
use self::keys::{Keys, Recipient, key_error};
pub use self::keys::{check_key_file, is_key_error, use_key_file};
pub use self::packer::Packer;
pub use self::unpacker::Unpacker;

/// How a file is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compression {
    /// The file is not compressed.
    None,
    /// RFC 1952.
    Gzip,
}

/// How new files are written.
#[derive(Clone, Debug)]
pub struct Packing {
    compression: Compression,
    /// The public halves of the keys, of which the first encrypts. Empty without encryption.
    recipients: Vec<Recipient>,
}

impl Packing {
    /// Neither compressed nor encrypted, as every release reads it.
    pub const PLAIN: Self = Self { compression: Compression::None, recipients: Vec::new() };

    /// Encrypts with the first key of this process's [key file](use_key_file), if it has one.
    ///
    /// # Errors
    /// If the key file is unreadable or invalid.
    pub fn new(compression: Compression) -> io::Result<Self> {
        let recipients = Keys::read()?.map(|keys| keys.recipients()).unwrap_or_default();
        Ok(Self { compression, recipients })
    }

    /// The packing of automatic backups and archives, in a cluster with this feature level.
    ///
    /// # Errors
    /// If the member has a key, and cannot use it. It must then write nothing.
    #[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
    pub(crate) fn of_member(settings: &Settings, cluster_level: Level) -> io::Result<Self> {
        let keys = settings.backup_key_file().map(Keys::read_from).transpose()?;

        if cluster_level >= level::PACKED_BACKUPS {
            let compression = if settings.compresses_backups() { Compression::Gzip } else { Compression::None };
            return Ok(Self { compression, recipients: keys.map(|keys| keys.recipients()).unwrap_or_default() });
        }
        if keys.is_none() {
            return Ok(Self::PLAIN);
        }
        let version = level::required_version(level::PACKED_BACKUPS);
        Err(key_error(format!("backup-key-file needs version {version} on all members: finish the upgrade")))
    }

    /// Whether files are written as they are.
    pub(crate) fn is_plain(&self) -> bool {
        self.compression == Compression::None && self.recipients.is_empty()
    }

    /// Whether both come from key files that open the same files.
    #[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
    pub(crate) fn has_keys_of(&self, other: &Self) -> bool {
        self.recipients == other.recipients
    }

    /// Packs the content of a small file.
    pub(crate) fn pack(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let mut packer = Packer::new(Vec::new(), self)?;
        packer.write_all(content)?;
        packer.finish()
    }
}
