//! Finds mistakes in settings that are valid by themselves, without starting a member.
//!
//! `--check-config` reports the [`problems`] that would stop a start on this machine (`addresses.rs`, `paths.rs`). The
//! other functions each describe one probable mistake, which the command line reports. Invariant: no check changes
//! anything.

mod addresses;
mod paths;

use std::path::PathBuf;

use quorate_common::acl::{DEFAULT, digest};
use quorate_common::config::Settings;
use quorate_common::errors::with_causes;
use quorate_common::metrics::process::format_size;
use quorate_frontend::server::{check_disabled_commands, configured_users};
use quorate_keyspace::acl::Passwords;
use quorate_shard::{objects, packing};
use quorate_storage::disk::OsDisk;

use super::Start;
use super::identity::{self, first_start};

/// A smaller `maxmemory` has probably lost its unit.
const PLAUSIBLE_MAXMEMORY_BYTES: u64 = 1 << 20;

/// The problems of valid settings on this machine. Changes nothing, and accepts that the member runs already.
pub fn problems(settings: &Settings, start: &Start) -> Vec<String> {
    // An error about the identity would only repeat one about its directory.
    let mut found = paths::unwritable(settings);
    if found.is_empty() {
        found.extend(check_identity(settings, start).err().map(|error| with_causes(&error)));
    }

    found.extend(addresses::unbindable(settings));
    found.extend(settings.unixsocket().and_then(|(path, _mode)| paths::unfit_socket(&path)));
    found.extend(configured_users(settings).err());
    found.extend(check_disabled_commands(settings).err());
    found.extend(quorate_keyspace::check_script_memory().err().map(|failure| failure.0));
    found
}

/// Checks that the member of the directory may start, or that an empty directory can get one.
fn check_identity(settings: &Settings, start: &Start) -> anyhow::Result<()> {
    match identity::read_for_start(&OsDisk, settings)? {
        Some(_) => Ok(()),
        // `missing_origin` reports this case.
        None if *start == Start::Resume => Ok(()),
        None => first_start::check(&OsDisk, settings, start),
    }
}

/// Why an empty directory would get no member. Only a warning: scripts check a file without the flags of the first
/// start.
pub fn missing_origin(settings: &Settings, start: &Start) -> Option<String> {
    let resumes_empty_dir = *start == Start::Resume && matches!(identity::read_for_start(&OsDisk, settings), Ok(None));
    if !resumes_empty_dir {
        return None;
    }
    first_start::check(&OsDisk, settings, start).err().map(|error| error.to_string())
}

/// A warning if the configured user `default` does not have `requirepass` as its password.
pub(crate) fn overridden_password(settings: &Settings) -> Option<String> {
    let password = digest(settings.requirepass()?.as_bytes());
    let users = configured_users(settings).ok()??;
    let default_user = users.get(DEFAULT.as_bytes()).filter(|user| user.is_enabled)?;

    let Passwords::Listed(passwords) = &default_user.passwords else { return None };
    if passwords.contains(&password) {
        return None;
    }

    let place = settings.aclfile().map_or_else(|| "the configuration".to_owned(), |file| file.to_string());
    Some(format!(
        "the line 'user default' in {place} overrides 'requirepass' in a new cluster and after ACL LOAD, and it \
         does not have that password: delete that line, or give it the password as '>PASSWORD'"
    ))
}

/// A warning if `maxmemory` leaves no room for data.
pub(crate) fn tiny_maxmemory(settings: &Settings) -> Option<String> {
    let bytes = settings.maxmemory();
    (1..PLAUSIBLE_MAXMEMORY_BYTES).contains(&bytes).then(|| {
        let size = format_size(bytes);
        format!("'maxmemory' is only {size}, and a size without a unit means bytes: set a size such as 512mb or 8gb")
    })
}

/// Why `backup-dir` is a URL that cannot work.
pub(crate) fn unusable_store(settings: &Settings) -> Option<String> {
    let error = objects::check(&settings.backup_dir()?).err()?;
    Some(format!("no backup would reach the URL in 'backup-dir': {error}"))
}

/// Why `backup-key-file` cannot work.
pub(crate) fn unusable_backup_key(settings: &Settings) -> Option<String> {
    let error = packing::check_key_file(&settings.backup_key_file()?).err()?;
    Some(format!("no backup would be written with this 'backup-key-file': {error}"))
}

/// A warning if earlier releases have taken the URL in `backup-dir` for a local folder.
pub(crate) fn mistaken_folder(settings: &Settings) -> Option<String> {
    let url = settings.backup_dir().filter(|dir| objects::is_url(dir))?;
    let bases = [PathBuf::from("."), settings.dir()];
    let folder = bases.into_iter().map(|base| base.join(&url)).find(|dir| dir.is_dir())?;
    Some(format!(
        "the backups in the local folder {} have never reached a store: copy those that you need, and then delete the folder",
        folder.canonicalize().ok()?.display()
    ))
}
