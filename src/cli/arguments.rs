//! Removes secrets from the command line that other users of the machine see in the list of processes.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;

use clap::{Arg, Command};
use quorate_common::config::{SENSITIVE, specs};

/// The position of `arg_start` in `/proc/self/stat`, among the fields after the name of the program.
const ARG_START_FIELD: usize = 45;

/// Overwrites the secrets among the process' arguments, which these must be. `std::env::args` then lacks them too.
pub(super) fn hide_secrets(command: &Command, arguments: &[OsString]) -> io::Result<()> {
    let original = Vec::from_iter(arguments.iter().map(|argument| argument.as_encoded_bytes()));
    let hidden = without_secrets(&secret_flags(command), &original);
    if hidden == original {
        return Ok(());
    }

    let status = fs::read_to_string("/proc/self/stat")?;
    let fields = status.rsplit_once(')').map_or("", |(_name, fields)| fields);
    let start = fields.split_whitespace().nth(ARG_START_FIELD).and_then(|field| field.parse().ok());
    let start: u64 = start.ok_or_else(|| io::Error::other("/proc/self/stat has no address of the arguments"))?;

    // A loader such as valgrind has other arguments at that address.
    let memory = OpenOptions::new().read(true).write(true).open("/proc/self/mem")?;
    let expected = original.join(&0);
    let mut present = vec![0; expected.len()];
    memory.read_exact_at(&mut present, start)?;
    if present != expected {
        return Err(io::Error::other("another program has started this one"));
    }
    memory.write_all_at(&hidden.join(&0), start)
}

/// The arguments with a star for each byte of a secret.
fn without_secrets(secret_flags: &[&str], arguments: &[&[u8]]) -> Vec<Vec<u8>> {
    let is_secret_flag =
        |flag: &[u8]| secret_flags.iter().any(|name| flag.strip_prefix(b"--") == Some(name.as_bytes()));
    let mut follows_secret_flag = false;
    let hide = |argument: &&[u8]| {
        let flag = argument.split(|byte| *byte == b'=').next().filter(|flag| is_secret_flag(flag));
        let secret = match flag {
            _ if follows_secret_flag => 0..argument.len(),
            Some(flag) => (flag.len() + 1).min(argument.len())..argument.len(),
            None => credentials_in(argument).unwrap_or_default(),
        };
        follows_secret_flag = !follows_secret_flag && flag == Some(argument);

        let mut hidden = argument.to_vec();
        hidden[secret].fill(b'*');
        hidden
    };
    arguments.iter().map(hide).collect()
}

/// The flags of a command and of its subcommands that take a secret. Those that are no settings hide their variables
/// in `--help`.
fn secret_flags(command: &Command) -> Vec<&str> {
    let is_secret = |arg: &&Arg| match specs().find(|spec| Some(spec.name) == arg.get_long()) {
        Some(setting) => setting.has(SENSITIVE),
        None => arg.is_hide_env_values_set(),
    };
    let own = command.get_arguments().filter(is_secret).filter_map(Arg::get_long);
    own.chain(command.get_subcommands().flat_map(secret_flags)).collect()
}

/// The place of the user and the password in a URL.
fn credentials_in(url: &[u8]) -> Option<std::ops::Range<usize>> {
    let start = url.windows(3).position(|window| window == b"://")? + 3;
    let end = url.iter().rposition(|byte| *byte == b'@')?;
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn only_secrets_are_hidden() {
        let line = "serve --secret ab --port 1 --token=cde --secret-file f redis://u:p@host --requirepass= --user";
        let hidden = "serve --secret ** --port 1 --token=*** --secret-file f redis://***@host --requirepass= --user";
        let arguments = Vec::from_iter(line.split(' ').map(str::as_bytes));
        let command = crate::cli::Cli::command();
        let flags = super::secret_flags(&command);
        assert_eq!(super::without_secrets(&flags, &arguments).join(&b' '), hidden.as_bytes());
    }
}
