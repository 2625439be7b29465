//! `quorate backup`: a running group's data to a file, and the check of such a file.

use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use quorate_cluster::api::MembersView;
use quorate_cluster::api::extension::ExtendedMembersView;
use quorate_shard::backup::{self, Existing, Facts, FileError, Saved, SurveyedBackup};
use quorate_shard::objects;
use quorate_shard::packing::{Compression, Packer, Packing, is_key_error};
use quorate_storage::backup::{BackupError, Reader};
use serde_json::json;

use super::Target;
use super::http::{self, Client, Problem, refused};
use super::key_file::{KEY_HINT, KeyFile};
use super::progress::Line;
use super::table::{bytes, table};

/// Back up a running cluster to a file or to S3, or verify and list backups
///
/// The backup holds all tenants at one instant, or with --tenant only one, and every write that was acknowledged before
/// the command started. It comes from a follower if one is healthy. The command verifies the backup by decoding it, and
/// only then gives the file its final name. An interrupted command leaves FILE.*.part, which you can delete. Protect
/// backups like the data itself: they also contain the secret hash seed of the cluster.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct Backup {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Option<Action>,
    /// File or s3://BUCKET/KEY to write; with -, the backup goes to standard output, and only its checksums are
    /// verified
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Take the backup from the member at --admin, even if it is the leader
    #[arg(long)]
    here: bool,
    /// Compress the backup with gzip; only version 0.6.0 and later reads it then
    #[arg(long)]
    compress: bool,
    #[command(flatten)]
    key_file: KeyFile,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Verify the checksums of a backup, and that its data can be loaded
    Verify {
        /// Backup to verify: a file, s3://BUCKET/KEY, or - for standard input
        file: PathBuf,
        /// Run at the lowest priority, as the first process that the system kills if memory runs out
        #[arg(long, alias = "give-way")]
        low_priority: bool,
    },
    /// List the backups in a directory or in S3, and the times to which their changes lead
    ///
    /// The command fails if it lacks the key of a file, or if it can read none of the backups.
    List {
        /// Directory or s3://BUCKET/PREFIX [default: the backup-dir of the member at --admin]
        dir: Option<PathBuf>,
    },
}

impl Backup {
    pub(super) fn run(&self) -> Result<ExitCode, Problem> {
        self.key_file.select();
        match (&self.action, &self.file) {
            (Some(Action::Verify { file, low_priority }), _) => {
                if *low_priority {
                    backup::run_at_low_priority();
                }
                let facts = backup::verify(file)?;
                show(&facts, self.target.json, &format!("{} is intact and can be restored.", file.display()));
                Ok(ExitCode::SUCCESS)
            }
            (Some(Action::List { dir }), _) => self.list(&dir.clone().map_or_else(|| self.dir_of_member(), Ok)?),
            (None, Some(file)) => self.take(file).map(|()| ExitCode::SUCCESS),
            // clap requires one of them.
            (None, None) => Ok(ExitCode::SUCCESS),
        }
    }

    fn dir_of_member(&self) -> Result<PathBuf, Problem> {
        let overview = self.target.client_for_cluster("automatic backups hold all tenants")?.get("/v1/overview")?;
        let own =
            overview["reports"].as_array().into_iter().flatten().find(|one| one["status"]["id"] == overview["id"]);
        let dir = own.and_then(|report| report["activity"]["backups"]["dir"].as_str());
        dir.map(PathBuf::from)
            .ok_or_else(|| refused("file", "this member has no backup-dir".into(), "name a directory"))
    }

    fn list(&self, dir: &Path) -> Result<ExitCode, Problem> {
        let backups =
            backup::survey(dir).map_err(|source| FileError::Io { what: "list", path: dir.to_owned(), source })?;
        if self.target.json {
            http::print_json(&json!({ "backups": backups }));
        } else if backups.is_empty() {
            println!("{} has no backups.", dir.display());
        } else {
            print_backups(&backups);
        }

        // Not a `Problem`, which would add a second JSON document to the output.
        let Some((why, hint)) = why_incomplete(&backups) else { return Ok(ExitCode::SUCCESS) };
        eprintln!("quorate: the list of {} is incomplete: {why}\n  hint: {hint}", dir.display());
        Ok(ExitCode::FAILURE)
    }

    fn take(&self, file: &Path) -> Result<(), Problem> {
        check_new(file)?;
        let packing = Packing::new(if self.compress { Compression::Gzip } else { Compression::None })
            .map_err(|error| refused("bad_key", error.to_string(), "no backup was written: check --backup-key-file"))?;

        let asked = self.target.client()?;
        let ExtendedMembersView { base: mut members, extension } = http::view(&asked, asked.get("/v1/members")?)?;
        members.members.retain(|member| !extension.witnesses.contains(&member.id));

        let after = members.members.iter().filter_map(|member| member.applied).max();
        let path = after.map_or_else(|| "/v1/backup".to_owned(), |after| format!("/v1/backup?after={after}"));
        if file == "-" {
            let mut answers = self.sources(asked, &members)?.into_iter().map(|(_, client)| client.stream(&path));
            let first = answers.next().expect("the member that was asked is a source");
            let input = first.or_else(|problem| answers.find_map(Result::ok).ok_or(problem))?;
            return to_standard_output(input, &packing);
        }
        let mut line = Line::new();
        let estimated_bytes = estimated_upload_bytes(&self.target, file);
        let destination = Destination { file, packing, estimated_bytes };
        let saved = first_good(self.sources(asked, &members)?, &destination, &path, &mut line)?;
        line.show("verifying the backup");
        let facts = saved.commit(Existing::Kept)?;
        line.end("");
        let scope = if self.target.access.tenant.is_some() { "tenant" } else { "cluster" };
        let words = format!("Backed up the {scope} to {} and verified the backup.", file.display());
        show(&facts, self.target.json, &words);
        Ok(())
    }

    /// The members to ask, in this order: followers, the most up-to-date first, then the member named on the command
    /// line. There may be no followers, or their addresses may be reachable from members only.
    fn sources(&self, asked: Client, members: &MembersView) -> Result<Vec<(String, Client)>, Problem> {
        let mut followers: Vec<_> = members
            .members
            .iter()
            .filter(|member| Some(member.id) != members.leader && member.health == "ok" && !self.here)
            .collect();
        followers.sort_by_key(|member| std::cmp::Reverse((member.voter, member.applied)));
        let streaming = |base: &str| Client::streaming(base, &self.target.access);
        let mut sources = Vec::new();
        for member in followers {
            sources.push((format!("member {}", member.id), streaming(&asked.url_of(&member.admin))?));
        }
        if sources.iter().all(|(_, client)| client.base() != asked.base()) {
            sources.push((asked.base().to_owned(), streaming(asked.base())?));
        }
        Ok(sources)
    }
}

/// Where and how a new backup is written.
struct Destination<'a> {
    file: &'a Path,
    packing: Packing,
    estimated_bytes: u64,
}

/// The size of the data of `--tenant`, or of all tenants, if `file` is in a store. Returns 0 if the member does not
/// say; the upload then has the smallest parts.
pub(super) fn estimated_upload_bytes(target: &Target, file: &Path) -> u64 {
    if !objects::is_url(file) {
        return 0;
    }
    let Ok(answer) = target.with_tenant(None).client().and_then(|client| client.get("/v1/tenants")) else { return 0 };

    let wanted = target.access.tenant.as_deref();
    let tenants = answer["tenants"].as_array().into_iter().flatten();
    let included = tenants.filter(|tenant| wanted.is_none_or(|name| tenant["name"] == name));
    included.filter_map(|tenant| tenant["used_memory"].as_u64()).sum()
}

/// Refuses to replace a file.
pub(super) fn check_new(file: &Path) -> Result<(), Problem> {
    let unknown = |source| FileError::Io { what: "write", path: file.to_owned(), source };
    if file != "-" && objects::exists(file).map_err(unknown)? {
        return Err(refused("exists", format!("{} already exists", file.display()), "choose another file name"));
    }
    Ok(())
}

/// Why a list cannot show what can be restored, and a hint. Some unreadable backups among readable ones, as in Glacier,
/// are normal.
fn why_incomplete(backups: &[SurveyedBackup]) -> Option<(&'static str, &'static str)> {
    if backups.iter().any(|backup| backup.lacks_key) {
        return Some(("some files cannot be decrypted", KEY_HINT));
    }

    let has_unreadable = backups.iter().any(|backup| backup.unreadable.is_some());
    let has_readable = backups.iter().any(|backup| backup.listed.taken_ms.is_some());
    (has_unreadable && !has_readable).then_some((
        "no backup can be read",
        "check the permissions and the storage class of the files, and the version of this program",
    ))
}

fn print_backups(backups: &[SurveyedBackup]) {
    let has_histories = backups.iter().any(|backup| backup.history > Some(1));
    let rows = backups.iter().flat_map(|backup| rows(backup, backup.history.filter(|_| has_histories)));
    print!("{}", table(&["RESTORES TO", "WHAT", "FROM"], &Vec::from_iter(rows)));

    if has_histories {
        println!(
            "\nA new history begins when the cluster goes back to an earlier state. The highest is the present one."
        );
    }
    for backup in backups {
        for problem in backup.unreadable.iter().chain(&backup.problems) {
            println!("Warning: {}: {}", shown(&backup.listed.file), problem.replace(char::is_control, " "));
        }
    }
}

/// A row for a backup, and one for each archive that continues it. The first names `history`, if there is one.
fn rows(surveyed: &SurveyedBackup, history: Option<u32>) -> Vec<Vec<String>> {
    let listed = &surveyed.listed;
    let taken = match listed.taken_ms {
        Some(taken_ms) => backup::utc(taken_ms),
        None if surveyed.unreadable.is_some() => "unknown: it is unreadable".to_owned(),
        None => "nothing: it is damaged".to_owned(),
    };
    let history = history.map(|history| format!(", history {history}")).unwrap_or_default();
    let first = vec![taken, format!("backup, {}{history}", bytes(listed.bytes)), shown(&listed.file)];

    let changes = listed.changes.iter().map(|one| {
        let what = format!("tenant {}", one.tenant.escape_debug());
        vec![format!("  up to {}", backup::utc(one.until_ms)), what, format!("--changes {}", shown(&one.dir))]
    });
    [first].into_iter().chain(changes).collect()
}

fn shown(path: &Path) -> String {
    path.to_string_lossy().escape_debug().to_string()
}

fn to_standard_output(input: impl Read, packing: &Packing) -> Result<(), Problem> {
    /// Copies what is read.
    struct Tee<R, W>(R, W);
    impl<R: Read, W: Write> Read for Tee<R, W> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let read = self.0.read(buffer)?;
            self.1.write_all(&buffer[..read]).map(|()| read)
        }
    }
    let copy = || {
        let mut packer = Packer::new(io::stdout().lock(), packing)?;
        let mut reader = Reader::open(BufReader::with_capacity(1 << 20, Tee(input, &mut packer)))?;
        while reader.next_chunk()?.is_some() || reader.next_file()? {}

        drop(reader);
        packer.finish()?.flush()?;
        Ok::<(), BackupError>(())
    };
    copy().map_err(|error| {
        refused("broken_off", format!("the backup is incomplete: {error}"), "discard the output, and try again")
    })
}

/// Saves the stream of the first member that delivers a complete backup.
fn first_good(
    sources: Vec<(String, Client)>,
    destination: &Destination<'_>,
    path: &str,
    line: &mut Line,
) -> Result<Saved, Problem> {
    let Destination { file, packing, estimated_bytes } = destination;
    let mut last: Option<(String, Problem)> = None;
    for (from, client) in sources {
        if let Some((from, problem)) = last.take() {
            eprintln!("cannot take a backup from {from}: {problem}");
        }
        let input = match client.stream(path) {
            Ok(input) => input,
            Err(problem) => {
                last = Some((from, problem));
                continue;
            }
        };
        let saved = backup::save_packed(file, input, packing, *estimated_bytes, |chunks, of, size| {
            let percent = (chunks * 100).checked_div(of).unwrap_or(100);
            line.show(&format!("{percent:>3} % of the backup from {from}, {}", bytes(size)));
        });
        match saved {
            Ok(saved) => return Ok(saved),
            // The received data is at fault, and not the local disk.
            Err(FileError::Backup { source, .. }) => {
                line.end("");
                let words = format!("the backup from {from} is incomplete or damaged: {source}");
                let hint = "nothing was kept: check the members with 'quorate status', then take the backup again";
                last = Some((from, refused("broken_off", words, hint)));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let nobody =
        || refused("no_member", "there is no member to back up".to_owned(), "pass --admin URL of a running member");
    Err(last.map_or_else(nobody, |(_, problem)| problem))
}

impl From<FileError> for Problem {
    fn from(error: FileError) -> Self {
        let (code, hint) = match &error {
            FileError::Backup { .. } | FileError::Unloadable { .. } => {
                ("bad_backup", "this file cannot be restored: use another backup")
            }
            FileError::Exists { .. } => {
                ("exists", "the new backup was deleted: run the command again with another file name")
            }
            FileError::Io { source, .. } if is_key_error(source) => ("bad_key", KEY_HINT),
            FileError::Io { path, .. } if objects::is_url(path) => {
                ("file", "check the URL, AWS_ENDPOINT_URL, AWS_REGION and the credentials")
            }
            FileError::Io { .. } => ("file", "check the path, the permissions and the free disk space"),
            FileError::TestLoad { .. } => ("test_load", "the new backup was deleted: take the backup again"),
        };
        refused(code, error.to_string(), hint)
    }
}

fn show(facts: &Facts, json: bool, words: &str) {
    if json {
        http::print_json(&json!(facts));
        return;
    }
    let Facts { group, member, program, index, term, databases, .. } = facts;
    let filled = databases.iter().filter(|keys| **keys > 0).count();
    println!("{words}\n");
    println!("  cluster   {group}, from member {member}, {program}");
    println!("  position  log entry {index}, term {term}");
    println!("  taken     {}", backup::utc(facts.taken_ms));
    println!("  data      {} keys in {filled} of {} databases", facts.keys, databases.len());
    for (name, keys) in &facts.tenants {
        println!("  tenant    {}: {keys} keys", name.escape_debug());
    }
    println!("  file      {} bytes, sha-256 {} (without its end frame)", facts.bytes, facts.sha256);
}
