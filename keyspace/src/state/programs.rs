//! Compiled scripts and loaded libraries of this thread, which also has its own interpreter.
//!
//! Invariant: this is only a cache. A script gives the same result whether it is here or not.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_lua::{Library, Program, Rules};
use xxhash_rust::xxh3::xxh3_128;

use crate::base::error::CmdError;
use crate::base::level::{self, Level};

/// A cache with more sources, or more bytes, starts again.
const MOST: usize = 1000;
const MOST_BYTES: usize = 16 << 20;
/// The work that a library may do while it loads, in units of [`quorate_lua::Call::budget`]. As in Redis, half a second.
const LOAD_BUDGET: u64 = 500_000;
/// The same for a stored library, which may have loaded under rules that charged less.
const RELOAD_BUDGET: u64 = 10 * LOAD_BUDGET;
/// The estimate for compiling or loading code, in steps of [`crate::work`]: nothing shows the real time beforehand.
pub(crate) const LOAD_STEPS: u64 = 10 * LOAD_BUDGET;
/// A longer script takes milliseconds to compile, so other clients must not wait for it.
pub(crate) const LONG_SOURCE: usize = 64 << 10;

struct Cache<T> {
    found: BTreeMap<u128, T>,
    bytes: usize,
}

impl<T: Clone> Cache<T> {
    const fn new() -> Self {
        Self { found: BTreeMap::new(), bytes: 0 }
    }

    fn get<E>(
        &mut self,
        source: &[u8],
        fits: impl Fn(&T) -> bool,
        create: impl FnOnce(&[u8]) -> Result<T, E>,
    ) -> Result<T, E> {
        let hash = xxh3_128(source);
        // A client can provoke collisions of this hash.
        if let Some(known) = self.found.get(&hash).filter(|known| fits(known)) {
            return Ok(known.clone());
        }
        let new = create(source)?;
        if source.len() > MOST_BYTES {
            return Ok(new);
        }
        if self.found.len() >= MOST || self.bytes + source.len() > MOST_BYTES {
            *self = Self::new();
        }
        self.bytes += source.len();
        self.found.insert(hash, new.clone());
        Ok(new)
    }
}

thread_local! {
    static PROGRAMS: RefCell<Cache<Program>> = const { RefCell::new(Cache::new()) };
    static LIBRARIES: RefCell<Cache<Library>> = const { RefCell::new(Cache::new()) };
}

/// Compiles a script.
pub(crate) fn program(source: &[u8]) -> Result<Program, CmdError> {
    PROGRAMS
        .with_borrow_mut(|programs| programs.get(source, |known| known.source() == source, Program::compile))
        .map_err(reply)
}

/// How the interpreter charges work at a feature level.
pub(crate) fn rules(level: Level) -> Rules {
    if level >= level::MEASURED_WORK { Rules::Measured } else { Rules::Estimated }
}

/// Loads a library that is stored in the keyspace.
pub(crate) fn library(source: &[u8], level: Level) -> Result<Library, CmdError> {
    stored_library(source, level).0
}

/// The same, with the work of loading it.
pub(crate) fn stored_library(source: &[u8], level: Level) -> (Result<Library, CmdError>, u64) {
    load(source, RELOAD_BUDGET, rules(level))
}

/// Loads a new library. Also returns the work of loading it, whether it was cached, has loaded or has failed.
pub(crate) fn library_and_work(source: &[u8], level: Level) -> (Result<Library, CmdError>, u64) {
    load(source, LOAD_BUDGET, rules(level))
}

fn load(source: &[u8], budget: u64, rules: Rules) -> (Result<Library, CmdError>, u64) {
    let fits = |known: &Library| known.rules() == rules && known.work() <= budget && known.source() == source;
    let load = |source: &[u8]| Library::load(source, budget, rules);
    match LIBRARIES.with_borrow_mut(|libraries| libraries.get(source, fits, load)) {
        Ok(library) => (Ok(library.clone()), library.work()),
        Err((error, work)) => (Err(reply(error)), work),
    }
}

fn reply(error: quorate_lua::Error) -> CmdError {
    CmdError::new(String::from_utf8_lossy(&error.0))
}
