//! Empty environment variables count as unset. Compose and shell scripts turn an unset variable into an empty one,
//! which would otherwise override a password in the configuration file.

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command};

/// An environment variable that is set to an empty value.
#[derive(Debug)]
pub(super) struct EmptyVariable {
    pub(super) name: String,
    /// The argument that it stands for.
    pub(super) argument: String,
}

impl EmptyVariable {
    fn of(arg: &Arg) -> Option<Self> {
        let name = arg.get_env().filter(|name| std::env::var_os(name).is_some_and(|value| value.is_empty()))?;
        Some(Self { name: name.to_string_lossy().into_owned(), argument: arg.get_id().to_string() })
    }

    pub(super) fn warning(&self) -> String {
        format!("the environment variable {} is empty, so it counts as unset", self.name)
    }
}

/// Parses the command line, or exits. Also returns the empty variables that the chosen subcommand would have read.
pub(super) fn parse(command: Command, arguments: Vec<OsString>) -> (ArgMatches, Vec<EmptyVariable>) {
    let matches = without_empty(command.clone()).get_matches_from(arguments);
    let path = std::iter::successors(Some((&command, &matches)), |(command, matches)| {
        let (name, matches) = matches.subcommand()?;
        Some((command.find_subcommand(name)?, matches))
    });
    let empty = path.flat_map(|(command, _)| command.get_arguments()).filter_map(EmptyVariable::of).collect();
    (matches, empty)
}

fn without_empty(command: Command) -> Command {
    command
        .mut_args(|arg| if EmptyVariable::of(&arg).is_some() { arg.env(None) } else { arg })
        .mut_subcommands(without_empty)
}
