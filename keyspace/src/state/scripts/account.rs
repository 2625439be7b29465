//! What the scripts of the current unit have used. It decides results, so it is the same on all members.

use std::sync::Arc;

use quorate_lua::{Library, Program};

use crate::base::error::CmdError;
use crate::base::level::Level;
use crate::state::scripts::programs;
use crate::state::users::StoredUser;

/// The scripts of a transaction together may do this many times the work of one.
pub(crate) const TRANSACTION_SCRIPTS: u64 = 4;

/// The error of a command that loads libraries.
pub(crate) const NO_WORK_LEFT: CmdError =
    CmdError::fixed("ERR no library was loaded: the request exceeds the work limit (script-work-limit)");

/// See [`Loads::new`]. No client sees it.
pub(crate) const SLOW_CODE: CmdError = CmdError::fixed("ERR the code may take long to load");

/// The account of a unit. Work is counted in units of the interpreter's budget.
#[derive(Default)]
pub(crate) struct ScriptAccount {
    /// The work of scripts and of new libraries.
    pub(crate) work: u64,
    /// The work of the unit before the current command, if that has a limit of its own.
    pub(crate) earlier_work: u64,
    /// The memory that scripts with a limit of their own have created, with their replies.
    pub(crate) bytes: u64,
    pub(crate) loads: Loads,
    /// The unit is a transaction that is rolled back if it exceeds a limit.
    pub(crate) is_atomic: bool,
    /// It is the part of a transaction across shards, and has kept the limits in a trial (`shards/promises.rs`).
    pub(crate) was_tried: bool,
    /// It runs on copies of other shards' values.
    pub(crate) gathers: bool,
    /// A script is running.
    pub(crate) in_script: bool,
    /// The user of the unit, if that has restrictions.
    pub(crate) user: Option<Arc<StoredUser>>,
    /// CLIENT NO-TOUCH.
    pub(crate) no_touch: bool,
    /// See [`Admission::has_no_memory`](crate::Admission::has_no_memory).
    pub(crate) has_no_memory: bool,
    /// No client waits here, although the reply is built for a record.
    pub(crate) is_muted: bool,
}

impl ScriptAccount {
    /// The factor for the unit's limits of work and memory. A part that was tried must not fail any more, but it runs a
    /// little later than its trial, and so may need a little more.
    pub(crate) fn margin(&self) -> u64 {
        if self.was_tried { 2 } else { 1 }
    }

    /// An empty account for the same client.
    pub(crate) fn renewed(&self) -> Self {
        let Self { no_touch, has_no_memory, is_muted, .. } = *self;
        Self { user: self.user.clone(), no_touch, has_no_memory, is_muted, ..Self::default() }
    }
}

/// The memory that the caches of compiled code hold in any case ([`programs`], and the images of the interpreter).
const CACHED_BYTES: usize = 32 << 20;
/// The most memory that compiled code takes: at least, and for each byte of a script.
const IMAGE_BYTES: usize = 128 << 10;
const IMAGE_BYTES_PER_BYTE: usize = 32;
/// The most memory that a library's code takes: for each unit of work that loading it has cost, and in any case.
const IMAGE_BYTES_PER_WORK: u64 = 8000;
const LIBRARY_BYTES: u64 = 16 << 20;
/// The work of compiling a script: at least, and the bytes for each further unit.
const COMPILE_WORK: u64 = 100;
const COMPILE_BYTES: usize = 8;
/// The bytes of a source that a unit of work copies, hashes and compares in order to find its code.
const FIND_BYTES: usize = 2048;

/// Charges a unit for compiling scripts and loading libraries.
///
/// What a member's caches hold must not decide a charge. So each unit pays as if they were empty at its start, and
/// emptied whenever they are full. The real caches miss no more often, up to a small factor.
#[derive(Default)]
pub(crate) struct Loads {
    /// The work so far.
    pub(crate) work: u64,
    programs: Vec<Program>,
    libraries: Vec<Library>,
    bytes: usize,
    is_hurried: bool,
}

impl Loads {
    /// `is_hurried`: return [`SLOW_CODE`] instead of code that may take long to load. Only for reads: it depends on the
    /// cache.
    pub(crate) fn new(is_hurried: bool) -> Self {
        Self { is_hurried, ..Self::default() }
    }

    /// Compiles a script.
    pub(crate) fn program(&mut self, source: &[u8]) -> Result<Program, CmdError> {
        self.work += (source.len() / FIND_BYTES) as u64;
        if let Some(known) = self.programs.iter().find(|known| known.source() == source) {
            return Ok(known.clone());
        }
        if self.is_hurried && source.len() > programs::LONG_SOURCE {
            return Err(SLOW_CODE);
        }
        self.work += COMPILE_WORK + (source.len() / COMPILE_BYTES) as u64;
        let program = programs::program(source)?;
        self.make_room(source.len().saturating_mul(IMAGE_BYTES_PER_BYTE));
        self.programs.push(program.clone());
        Ok(program)
    }

    /// Loads a library that is stored in the keyspace.
    pub(crate) fn library(&mut self, source: &[u8], level: Level) -> Result<Library, CmdError> {
        self.work += (source.len() / FIND_BYTES) as u64;
        if let Some(known) = self.libraries.iter().find(|known| known.source() == source) {
            return Ok(known.clone());
        }
        if self.is_hurried && !programs::loads_quickly(source) {
            return Err(SLOW_CODE);
        }
        let (library, work) = programs::stored_library(source, level);
        self.work += COMPILE_WORK + work;
        let library = library?;
        self.add_library(&library);
        Ok(library)
    }

    /// Notes a library that has loaded. It can push others out of the caches.
    pub(crate) fn add_library(&mut self, library: &Library) {
        let image = library.work().saturating_mul(IMAGE_BYTES_PER_WORK).min(LIBRARY_BYTES) as usize;
        self.make_room(2 * library.source().len() + image);
        self.libraries.push(library.clone());
    }

    fn make_room(&mut self, bytes: usize) {
        let bytes = bytes.saturating_add(IMAGE_BYTES);
        if self.bytes.saturating_add(bytes) > CACHED_BYTES {
            *self = Self { work: self.work, ..Self::default() };
        }
        self.bytes += bytes;

        // The margin allows for the error in these estimates.
        quorate_lua::cache::keep_for_request(self.bytes + self.bytes / 2);
    }
}
