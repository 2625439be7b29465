//! Compiles scripts and loads libraries, unless the [`cache`] has them.
//!
//! Invariant: a script gives the same result whether it was cached or not.

use quorate_lua::{Library, Program, Rules, cache};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::error::CmdError;
use crate::base::level::{self, Level};

/// A longer source would push its own image out of the cache.
const MOST_BYTES: usize = 16 << 20;
/// The work that a library may do while it loads, in units of [`quorate_lua::Call::budget`]. As in Redis, half a
/// second.
const LOAD_BUDGET: u64 = 500_000;
/// The work that a stored library may do while it loads again. It may have first loaded under rules that charged less.
const RELOAD_BUDGET: u64 = 10 * LOAD_BUDGET;
/// A library with more work takes so long to load that other clients must not wait for it.
const QUICK_LOAD: u64 = 10_000;
/// The estimate for compiling or loading code, in steps of [`crate::work`]: nothing shows the real time beforehand.
pub(crate) const LOAD_STEPS: u64 = 10 * LOAD_BUDGET;
/// A longer script takes milliseconds to compile, so other clients must not wait for it.
pub(crate) const LONG_SOURCE: usize = 64 << 10;

/// Compiles a script.
pub(crate) fn program(source: &[u8]) -> Result<Program, CmdError> {
    let key = xxh3_64(source);
    if let Some(known) = cache::find(key, |known: &Program| known.source() == source) {
        return Ok(known);
    }
    let program = Program::compile(source).map_err(reply)?;
    if source.len() <= MOST_BYTES {
        cache::add(key, program.clone(), source.len());
    }
    Ok(program)
}

/// How the interpreter charges work at a feature level.
pub(crate) fn rules(level: Level) -> Rules {
    match level {
        level::VALKEY.. => Rules::Aliased,
        level::MEASURED_WORK.. => Rules::Measured,
        _ => Rules::Estimated,
    }
}

/// Loads a library that is stored in the keyspace.
pub(crate) fn library(source: &[u8], level: Level) -> Result<Library, CmdError> {
    stored_library(source, level).0
}

/// Like [`library`], and also returns the work of loading it.
pub(crate) fn stored_library(source: &[u8], level: Level) -> (Result<Library, CmdError>, u64) {
    load(source, RELOAD_BUDGET, rules(level))
}

/// Loads a new library. Also returns the work of loading it, whether it was cached, has loaded or has failed.
pub(crate) fn library_and_work(source: &[u8], level: Level) -> (Result<Library, CmdError>, u64) {
    load(source, LOAD_BUDGET, rules(level))
}

/// Whether a library is known to load within milliseconds. Another thread may have to load it again for its own image.
pub(crate) fn loads_quickly(source: &[u8]) -> bool {
    let is_quick = |known: &Library| known.work() <= QUICK_LOAD && known.source() == source;
    cache::find(xxh3_64(source), is_quick).is_some()
}

fn load(source: &[u8], budget: u64, rules: Rules) -> (Result<Library, CmdError>, u64) {
    let key = xxh3_64(source);
    let fits = |known: &Library| known.rules() == rules && known.work() <= budget && known.source() == source;
    if let Some(known) = cache::find(key, fits) {
        let work = known.work();
        return (Ok(known), work);
    }
    match Library::load(source, budget, rules) {
        Ok(library) => {
            let (work, functions) = (library.work(), library.functions());
            let texts = functions.iter().map(|one| one.name.len() + one.description.as_ref().map_or(0, Vec::len));
            let bytes = source.len() + size_of_val(functions) + texts.sum::<usize>();
            if source.len() <= MOST_BYTES {
                cache::add(key, library.clone(), bytes);
            }
            (Ok(library), work)
        }
        Err((error, work)) => (Err(reply(error)), work),
    }
}

fn reply(error: quorate_lua::Error) -> CmdError {
    CmdError::new(String::from_utf8_lossy(&error.0))
}
