//! Backup files. A backup is saved under a temporary name, verified while it is written, and loaded by a separate
//! process. Only then does it get its final name.
//!
//! | module | contents |
//! |---|---|
//! | `error` | why a file cannot be saved or read |
//! | `reading` | reads the tenants and shards of a file in order, and collects its metadata |
//! | `loading` | loads these tenants as views |
//! | `copying` | verifies a stream while it packs and writes it |
//! | `loader` | the separate process that loads a new backup |
//! | `saving` | writes a local file or an upload, and gives it its final name |

mod copying;
mod error;
mod loader;
mod loading;
mod reading;
mod saving;
mod write_back;

pub(super) use self::error::WRONG_KEYS;
pub use self::error::{FileError, no_such_tenant};
pub use self::loader::run_at_low_priority;
pub(super) use self::loading::join_shards;
pub use self::loading::{LoadedShards, flash_dir_for, load_first, load_shards_in, load_tenants, load_tenants_in};
pub use self::reading::{Facts, facts, unpack};
pub(super) use self::reading::{Start, open, read_tenants};
pub use self::saving::{Existing, Saved, save, save_packed};
pub use self::write_back::WriteBack;

/// `2026-11-21T04:56:41Z`
pub fn utc(ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(i64::try_from(ms).unwrap_or(i64::MAX));
    time.map_or_else(|| format!("{ms} ms after 1970"), |time| time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_a_date() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_763_697_401_000, "2025-11-21T03:56:41Z"),
            (4_102_444_799_999, "2099-12-31T23:59:59Z"),
        ] {
            assert_eq!(utc(ms), text);
        }
    }
}
