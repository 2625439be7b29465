//! `quorate serve`: runs one member.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{ArgGroup, Args};
use quorate_common::config::Settings;
use rustix::fs::{Access, access};

use super::flags::SettingFlags;
use super::{logging, parent};
use crate::node::Start;

/// Not a `long_about`: with one, clap uses three lines for each setting.
const AFTER_HELP: &str = "Start all members of a new group with the same --initial-members. Add a member to an \
                          existing group with --join and the admin address of a running member. These flags and \
                          --rebuild can stay on the command line: they have no effect on a member that belongs to a \
                          group and whose data is intact.

With --bootstrap, a member creates a group of its own. \
                          Remove this flag after the first start: if the data directory is ever empty again, the \
                          member creates a second, empty group.

The configuration file accepts every setting under \
                          the same name, for example: port = 7001. Flags override the file. Sizes accept units (64mb, \
                          1gb), and so do times (500ms, 15m, 24h).

Group settings apply to all members. The file and \
                          the flags only set their initial values in a new group; to change them later, use CONFIG SET.";

/// Run one member of a group
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, group = ArgGroup::new("others").args(["initial_members", "join"]))]
pub(super) struct Serve {
    /// TOML file to read settings from
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Validate the configuration and exit
    #[arg(long)]
    check_config: bool,
    /// Create a new group with this member as its only member, if the data directory is empty
    #[arg(long, conflicts_with = "others")]
    bootstrap: bool,
    /// Admin addresses of all members of a new group, this one included. If the data directory is empty, the member
    /// forms the group with the others, or joins theirs
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', num_args = 1..)]
    initial_members: Vec<String>,
    /// Join the group of the members at these admin addresses, if the data directory is empty
    #[arg(long, value_name = "URL", num_args = 1..)]
    join: Vec<String>,
    /// If the log or the checkpoint is damaged, remove this member from the group, set its data aside and join as a new
    /// member
    #[arg(long, requires = "others")]
    rebuild: bool,
    /// Shut down cleanly at the end of standard input
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    settings: SettingFlags,
}

impl Serve {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let (settings, problems) = Settings::load_all(self.config.as_deref(), &self.settings.0);
        let mut problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
        if self.check_config {
            problems.extend(unwritable(&settings));
            problems.extend(quorate_frontend::server::configured_users(&settings).err());
            problems.extend(quorate_common::tls::check(&settings).err().map(|error| error.to_string()));
        }
        match &problems[..] {
            [] => {}
            [problem] => bail!("{problem}"),
            all => bail!("the configuration has {} problems:\n  - {}", all.len(), all.join("\n  - ")),
        }
        if self.check_config {
            let mut out = std::io::stdout().lock();
            for warning in settings.ignored() {
                let _ = writeln!(out, "warning: {warning}");
            }
            for name in settings.without_effect() {
                let _ = writeln!(out, "warning: '{name}' is a Redis setting that has no effect in Quorate");
            }
            let _ = writeln!(out, "The configuration is valid.");
            return Ok(());
        }
        logging::init(&settings).context("cannot open the log")?;
        for warning in settings.ignored() {
            tracing::warn!("{warning}");
        }
        for name in settings.without_effect() {
            tracing::warn!(setting = name, "ignoring a Redis setting that has no effect in Quorate");
        }
        let parent_exit: quorate_raft::BoxFuture<()> =
            if self.exit_with_parent { Box::pin(parent::gone()?) } else { Box::pin(std::future::pending()) };
        let start = match self.rebuild {
            _ if self.bootstrap => Start::Bootstrap,
            rebuild if !self.initial_members.is_empty() => Start::Form { members: self.initial_members, rebuild },
            _ if self.join.is_empty() => Start::Resume,
            true => Start::Rebuild(self.join),
            false => Start::Join(self.join),
        };
        crate::node::run(settings, start, parent_exit)
    }
}

/// The files and directories in the settings that this process could not write. Creates none of them.
fn unwritable(settings: &Settings) -> Vec<String> {
    let logfile = settings.logfile().map(|path| PathBuf::from(&*path));
    let paths = [("dir", Some(settings.dir())), ("backup-dir", settings.backup_dir()), ("logfile", logfile)];
    let check = |(name, path): (&str, Option<PathBuf>)| {
        let path = path.filter(|path| !path.as_os_str().is_empty())?;
        let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
        let wanted = if existing.is_dir() { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
        let is_log = name == "logfile" && existing == path;
        let problem = match access(existing, wanted) {
            Err(error) => std::io::Error::from(error).to_string(),
            Ok(()) if existing.is_dir() != is_log => return None,
            Ok(()) => if is_log { "it is a directory" } else { "it is not a directory" }.to_owned(),
        };
        Some(format!("{name} = '{}': cannot write to {}: {problem}", path.display(), existing.display()))
    };
    paths.into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_that_cannot_be_written_are_found() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("file");
        std::fs::write(&file, "").unwrap();
        let check = |dir: &Path, log: &Path| {
            let [dir, log] = [dir, log].map(|path| path.display().to_string());
            unwritable(&Settings::of(&[("dir", dir.as_str()), ("logfile", log.as_str())]).unwrap())
        };
        assert_eq!(check(&temp.path().join("new/dir"), &file), Vec::<String>::new());
        assert_eq!(check(temp.path(), &temp.path().join("new.log")), Vec::<String>::new());
        assert!(!temp.path().join("new").exists(), "the check has created it");
        let found = check(&file.join("data"), temp.path());
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("dir = ") && found[0].ends_with("file: it is not a directory"), "{found:?}");
        assert!(found[1].starts_with("logfile = ") && found[1].ends_with("it is a directory"), "{found:?}");
    }
}
