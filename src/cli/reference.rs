//! `quorate completions` and `quorate manual`: both derive from the definition of the command line.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;

/// Print the completion script for a shell
#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(&self, mut command: Command) -> anyhow::Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "quorate", &mut script);
        Ok(std::io::stdout().write_all(&script)?)
    }
}

/// Write a man page for each command
#[derive(Debug, Args)]
pub(super) struct Manual {
    /// Existing directory for the pages
    dir: PathBuf,
}

impl Manual {
    pub(super) fn run(&self, command: Command) -> anyhow::Result<()> {
        clap_mangen::generate_to(command, &self.dir).with_context(|| format!("cannot write to {}", self.dir.display()))
    }
}
