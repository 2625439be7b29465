//! Cached scripts and function libraries, for the commands that manage them.

use std::borrow::Cow;

use quorate_lua::{Library, Program};

use super::{Moment, ReadCx, WriteCx};
use crate::base::error::CmdError;
use crate::state::scripts::account::NO_WORK_LEFT;
use crate::state::scripts::cache::{ITEM_HEAD, Kept};
use crate::state::scripts::programs;

impl WriteCx<'_> {
    /// Compiles a script and adds it to the cache, which keeps it until it is flushed.
    pub(crate) fn load_script(&mut self, source: &[u8]) -> Result<Program, CmdError> {
        let program = self.state.account.loads.program(source)?;
        self.state.cache_script(program.sha1(), program.source(), Kept::UntilFlush)?;
        Ok(program)
    }

    /// Removes all scripts from the cache.
    pub(crate) fn flush_scripts(&mut self) {
        self.state.flush_scripts();
    }

    /// Runs the top level of a library without adding it. The work counts towards the unit's `script-work-limit`.
    pub(crate) fn load_library(&mut self, source: &[u8]) -> Result<Library, CmdError> {
        if self.state.work_left() == 0 {
            return Err(NO_WORK_LEFT);
        }
        let (library, work) = programs::library_and_work(source, self.state.view.level());
        self.state.account.work += work;
        library.inspect(|library| self.state.account.loads.add_library(library))
    }

    /// Whether there is a library of this name.
    pub(crate) fn has_library(&self, name: &[u8]) -> bool {
        self.state.view.library(name).is_some()
    }

    /// The name of the library with this function.
    pub(crate) fn library_of(&self, function: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.state.view.library_of(function)
    }

    /// Returns an error if there is no room for these libraries.
    pub(crate) fn check_library_room(&self, libraries: &[Library]) -> Result<(), CmdError> {
        let sources = libraries.iter().map(|library| library.source().len()).sum();
        // The item of each function holds the name of its library.
        let names = libraries.iter().flat_map(|library| {
            library.functions().iter().map(move |function| function.name.len() + library.name().len() + ITEM_HEAD)
        });
        self.state.check_script_room(sources, sources + names.sum::<usize>())
    }

    /// Adds a library, in place of the one with its name.
    pub(crate) fn put_library(&mut self, library: &Library) {
        self.state.remove_library(library.name());
        let functions = library.functions().iter().map(|function| &function.name[..]);
        self.state.add_library(library.name(), library.source(), functions);
        self.state.changed = true;
    }

    /// Removes a library. Returns whether it existed.
    pub(crate) fn remove_library(&mut self, name: &[u8]) -> bool {
        let removed = self.state.remove_library(name);
        self.state.changed |= removed;
        removed
    }

    /// Removes all libraries.
    pub(crate) fn flush_libraries(&mut self) {
        self.state.flush_libraries();
        self.state.changed = true;
    }
}

impl<'a> ReadCx<'a> {
    /// The source of a cached script. The digest can be in any case.
    pub(crate) fn script_source(&self, sha1: &[u8]) -> Option<Cow<'a, [u8]>> {
        self.view.script(sha1)
    }

    /// The sources of all libraries, in the order of their names.
    pub(crate) fn libraries(&self) -> Vec<Cow<'a, [u8]>> {
        self.view.libraries()
    }

    /// Loads all libraries, in the order of their names.
    pub(crate) fn loaded_libraries(&self) -> Result<Vec<Library>, CmdError> {
        let _scope = self.moment.and_then(Moment::enter_code_cache);
        self.view.libraries().iter().map(|source| programs::library(source, self.view.level())).collect()
    }
}
