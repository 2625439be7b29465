//! `quorate serve`: runs one member.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use quorate_common::config::{Id, PATH, Settings, specs};
use quorate_storage::disk::{OsDisk, write_file_atomically};
use quorate_storage::identity::{DataDir, IDENTITY_FILE};

use super::flags::SettingFlags;
use super::variables::EmptyVariable;
use super::{logging, parent};
use crate::node::reach::Reach;
use crate::node::{Start, check};

/// An empty file in the data directory of a member that has taken an empty variable for its secret as unset. Without
/// it, the member would change its secret at its second start.
const MARKER: &str = "ignores-empty-secret";

/// Not a `long_about`: with one, clap uses three lines for each setting.
const AFTER_HELP: &str = "Start all members of a new cluster with the same --initial-members. Add a member to an \
                          existing cluster with --join and the admin address of a running member. These flags and \
                          --rebuild can stay on the command line: they have no effect on a member that belongs to a \
                          cluster and whose data is intact.

With --bootstrap, a member creates a cluster of its own. \
                          Remove this flag after the first start: if the data directory is ever empty again, the \
                          member creates a second, empty cluster, unless other members call it.

The configuration file accepts every setting under \
                          the same name, as TOML (port = 7001) or in the format of redis.conf (port 7001). Flags override the file. Sizes accept units (64mb, \
                          1gb), and so do times (500ms, 15m, 24h).

Tenant settings apply to a whole tenant, on all members. The file and \
                          the flags only set their initial values in a new cluster; to change them later, use \
                          CONFIG SET.";

/// Run one member of a cluster
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Serve {
    /// File to read settings from: TOML, or a redis.conf
    #[arg(value_name = "FILE", conflicts_with = "config")]
    file: Option<PathBuf>,
    /// File to read settings from, given as a flag
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check that a member could start with this command line, and exit
    #[arg(long)]
    check_config: bool,
    /// Create a new cluster with this member as its only member, if the data directory is empty
    #[arg(long, conflicts_with_all = ["initial-members", "join", "rebuild"])]
    bootstrap: bool,
    /// If the log is damaged, remove this member from the cluster, set its data aside and join as a
    /// new member; has no effect without 'initial-members' or 'join'
    #[arg(long)]
    rebuild: bool,
    /// Join as a witness, which votes and keeps the log, but has no data; the same as --join-as witness
    #[arg(long, conflicts_with = "join-as")]
    witness: bool,
    /// Shut down cleanly at the end of standard input
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    settings: SettingFlags,
}

impl Serve {
    pub(super) fn run(self, empty: &[EmptyVariable]) -> anyhow::Result<()> {
        let (mut settings, mut problems) = self.load(&[]);
        let for_secret: Vec<_> = empty.iter().filter(|variable| self.would_set_secret(variable)).collect();
        let kept = self.with_empty_secret(&settings, problems.is_empty(), &for_secret);
        let keeps_secret = kept.is_some();
        if let Some(kept) = kept {
            (settings, problems) = (kept, Vec::new());
        }
        let warn = |variable: &EmptyVariable| match &variable.name {
            name if keeps_secret && self.would_set_secret(variable) => format!(
                "the environment variable {name} is empty and overrides the configuration file, because this member has \
                 data and its peers must have the same secret: to use the secret of the file, unset it on all members"
            ),
            _ => variable.warning(),
        };
        let mut warnings: Vec<String> = empty.iter().map(warn).collect();
        // An empty variable may be the cause.
        refuse(problems).inspect_err(|_| warnings.iter().for_each(|warning| eprintln!("warning: {warning}")))?;
        let start = self.start(&settings)?;
        let mut reach = Reach::check(&settings, &start);
        if self.rebuild && start == Start::Resume {
            warnings.push(
                "--rebuild has no effect without the cluster's addresses: set 'initial-members' or 'join'".into(),
            );
        }
        warnings.extend(settings.warnings());
        warnings.extend(check::overridden_password(&settings));
        warnings.extend(check::mistaken_folder(&settings));
        warnings.extend(check::tiny_maxmemory(&settings));
        // An upgrade must not stop a member.
        let has_data = settings.dir().join(IDENTITY_FILE).exists();
        let of_backups = check::unusable_store(&settings).into_iter().chain(check::unusable_backup_key(&settings));
        (if has_data { &mut warnings } else { &mut reach.problems }).extend(of_backups);
        warnings.extend(reach.warnings);
        let tls =
            quorate_common::tls::check(&settings).err().map(|error| error.to_string() + &misplaced_file(&settings));
        if self.check_config {
            let log = logging::check(&settings).err().map(|error| format!("{error:#}"));
            refuse(
                check::problems(&settings, &start).into_iter().chain(reach.problems).chain(tls).chain(log).collect(),
            )?;
            let mut out = std::io::stdout().lock();
            for warning in warnings.into_iter().chain(check::missing_origin(&settings, &start)) {
                let _ = writeln!(out, "warning: {warning}");
            }
            let _ = writeln!(out, "The configuration is valid.");
            return Ok(());
        }
        refuse(reach.problems.into_iter().chain(tls).collect())?;
        logging::init(&settings).context("cannot open the log")?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        if !for_secret.is_empty() && !keeps_secret && !settings.dir().join(MARKER).exists() {
            mark(&settings.dir())?;
        }
        let parent_exit: quorate_raft::BoxFuture<()> =
            if self.exit_with_parent { Box::pin(parent::gone()?) } else { Box::pin(std::future::pending()) };
        crate::node::run(settings, start, parent_exit)
    }

    /// The settings and their problems, if these variables override the file with their empty values.
    fn load(&self, empty: &[&EmptyVariable]) -> (Settings, Vec<String>) {
        let mut flags = self.settings.0.clone();
        flags.extend(self.witness.then(|| ("join-as".to_owned(), "witness".to_owned())));
        flags.extend(empty.iter().map(|variable| (variable.argument.clone(), String::new())));
        let (settings, problems) = Settings::load_all(self.file.as_deref().or(self.config.as_deref()), &flags);
        (settings, problems.iter().map(ToString::to_string).collect())
    }

    fn has_flag(&self, wanted: &str) -> bool {
        self.settings.0.iter().any(|(name, _)| name == wanted)
    }

    fn would_set_secret(&self, variable: &EmptyVariable) -> bool {
        matches!(&variable.argument[..], "secret" | "secret-file") && !self.has_flag(&variable.argument)
    }

    /// The settings of a member whose group may run with the secret that these empty variables leave, as up to version
    /// 0.3. With the secret of its file, this member could not reach its peers.
    fn with_empty_secret(&self, settings: &Settings, is_valid: bool, empty: &[&EmptyVariable]) -> Option<Settings> {
        let has = |name| settings.dir().join(name).exists();
        if empty.is_empty() || !has(IDENTITY_FILE) || has(MARKER) {
            return None;
        }
        let (kept, problems) = self.load(empty);
        // The file of the secret may be unreadable.
        let differs = kept.secret() != settings.secret() || !is_valid;
        (problems.is_empty() && differs).then_some(kept)
    }

    /// A flag for one way to find the group overrides another way in the file.
    fn start(&self, settings: &Settings) -> anyhow::Result<Start> {
        let [members, join] = [(Id::InitialMembers, "join"), (Id::Join, "initial-members")]
            .map(|(id, other)| if self.has_flag(other) { Vec::new() } else { settings.addresses(id) });
        Ok(match (members.is_empty(), join.is_empty()) {
            _ if self.bootstrap => Start::Bootstrap,
            (false, false) => bail!("both 'initial-members' and 'join' are set: keep one of them"),
            (false, true) => Start::Form { members, rebuild: self.rebuild },
            (true, false) if self.rebuild => Start::Rebuild(join),
            (true, false) => Start::Join(join),
            (true, true) => Start::Resume,
        })
    }
}

fn mark(dir: &Path) -> anyhow::Result<()> {
    let (_lock, path) = (DataDir::open(Arc::new(OsDisk), dir)?, dir.join(MARKER));
    write_file_atomically(&OsDisk, &path, b"").with_context(|| format!("cannot write {}", path.display()))
}

fn refuse(problems: Vec<String>) -> anyhow::Result<()> {
    match &problems[..] {
        [] => Ok(()),
        [problem] => bail!("{problem}"),
        all => bail!("the configuration has {} problems:\n  - {}", all.len(), all.join("\n  - ")),
    }
}

/// A hint if a certificate has a relative path, and is missing there.
fn misplaced_file(settings: &Settings) -> String {
    let paths = specs()
        .filter(|spec| spec.has(PATH) && spec.name.starts_with("tls-"))
        .filter_map(|spec| settings.get(spec.name));
    let mut relative = paths.map(PathBuf::from).filter(|path| path != Path::new("") && path.is_relative());
    let Some(path) = relative.find(|path| !path.exists()) else { return String::new() };
    let here = std::env::current_dir().unwrap_or_default();
    let beside = settings.file().and_then(|file| std::path::absolute(file.parent()?.join(&path)).ok());
    let meant = beside
        .filter(|beside| beside.exists())
        .map_or("the full path".to_owned(), |beside| beside.display().to_string());
    format!(". Relative paths start at {}: write {meant}", here.display())
}
