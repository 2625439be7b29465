//! `quorate import`: loads RDB files, append-only files or a backup into a running group.
//!
//! One thread reads the files and turns them into commands. The other sends these, and repeats a step through any
//! member until it knows the outcome.

use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use clap::Args;
use quorate_cluster::api::MembersView;
use quorate_common::env::{Env, SystemEnv};
use quorate_common::errors::with_causes;
use quorate_keyspace::Dialect;
use quorate_link::Error;
use quorate_link::import::{files_of_manifest, read_file};
use quorate_link::input::{Input, Sink, Source};
use quorate_link::rdb::{Options, Summary};
use quorate_link::state::{link_id, units};
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::objects;
use quorate_shard::packing::Unpacker;
use serde_json::json;

use super::Target;
use super::backup_input::{BackupInput, PointInTime, is_backup_file};
use super::http::{self, Client, Problem, parse_tenant, refused};
use super::key_file::KeyFile;
use super::progress::Line;
use super::table::bytes;

/// How long a step is repeated while no member can take it.
const PATIENCE: Duration = Duration::from_secs(45);
/// The group discards an import that is idle for a minute.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Load RDB files or append-only files of Redis or Valkey, or a backup, into a running tenant
///
/// All data becomes visible at once, at the end. An import that fails has changed nothing. Clients can use the
/// tenant meanwhile.
#[derive(Debug, Args)]
pub(super) struct Import {
    #[command(flatten)]
    pub(super) target: Target,
    /// RDB file, append-only file, or directory of append-only files, also as s3://BUCKET/KEY; may be compressed with
    /// gzip; - for standard input. Several must not have a key in common, like the shards of a cluster. Or one backup
    /// file, for its keys and libraries
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Replace the databases for which the files have keys, and libraries of the same name; for a backup, all of both.
    /// Otherwise they must be empty
    #[arg(long)]
    replace: bool,
    /// Leave out arrays and the values of unsupported modules, and list their keys
    #[arg(long)]
    skip_unsupported: bool,
    /// Accept an append-only file that ends within a command, as after a crash
    #[arg(long)]
    allow_truncated: bool,
    /// Version of the Redis that wrote append-only files without an RDB part; some JSON commands depend on it
    #[arg(long, value_name = "VERSION", default_value = "7.4", value_parser = parse_dialect)]
    redis_version: Dialect,
    /// The tenant to take from the backup of a cluster [default: the one that imports]
    #[arg(long, value_name = "NAME", value_parser = parse_tenant)]
    from: Option<String>,
    #[command(flatten)]
    point: PointInTime,
    #[command(flatten)]
    key_file: KeyFile,
}

fn parse_dialect(version: &str) -> Result<Dialect, &'static str> {
    let is_version = version.split('.').all(|number| number.parse::<u32>().is_ok());
    is_version.then(|| Dialect::of_redis(version)).ok_or("expected a version such as 8.2")
}

fn failed(why: String) -> Problem {
    refused("bad_input", why, "nothing was changed")
}

/// Imports the commands that `read` sends from another thread. `first` is the step that begins the import.
pub(super) fn upload(
    target: &Target,
    first: &str,
    read: impl FnOnce(Batches) -> Result<Summary, String> + Send + 'static,
) -> Result<Summary, Problem> {
    let mut upload = Upload::new(target)?;
    upload.step(first, &[])?;
    let (sender, batches) = sync_channel(2);
    // Not joined after an error, because it may wait for standard input.
    let reader = std::thread::spawn(move || read(Batches(sender)));
    let done = upload.send_all(batches).and_then(|()| {
        let summary = reader.join().unwrap_or_else(|_| Err("cannot read the files".into())).map_err(failed)?;
        upload.step("commit", &[]).map(|()| summary)
    });
    // If this fails, the group ends the import by itself.
    upload.patience = Duration::ZERO;
    let _ = upload.step("end", &[]);
    done
}

impl Import {
    pub(super) fn run(&self) -> Result<(), Problem> {
        self.key_file.select();
        let began = Instant::now();
        let summary = match &self.paths[..] {
            [path] if is_backup_file(path) => self.import_backup(path)?,
            _ => self.import_files()?,
        };
        self.show(&summary, began.elapsed());
        Ok(())
    }

    fn import_backup(&self, path: &Path) -> Result<Summary, Problem> {
        let from = self.from.as_deref().or(self.target.access.tenant.as_deref()).unwrap_or(DEFAULT_TENANT);
        let input = BackupInput::check(path, from, &self.point)?;
        // The backup of a cluster without other tenants is such a file.
        if input.is_unnamed && self.from.is_some() && from != DEFAULT_TENANT {
            return Err(failed(format!(
                "the backup has only one tenant, and not its name: if that is {from}, omit --from"
            )));
        }
        let (replaces, first) = (self.replace, if self.replace { "replace-all" } else { "begin" });
        upload(&self.target, first, move |sink| input.send(sink, replaces).map_err(|error| with_causes(&error)))
    }

    fn import_files(&self) -> Result<Summary, Problem> {
        let inputs = self
            .paths
            .iter()
            .map(|path| files_of(path).map_err(|error| failed(format!("cannot read {}: {error}", path.display()))));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        if self.from.is_some() || self.point.changes.is_some() {
            return Err(failed("--from and --changes need one backup of Quorate, as a regular file".into()));
        }
        let options = Options {
            skips_unsupported: self.skip_unsupported,
            now_ms: Some(SystemEnv.wall_ms()),
            replaces_functions: self.replace,
        };
        let allows_truncated = self.allow_truncated;
        let dialect = self.redis_version;
        let first = if self.replace { "replace" } else { "begin" };
        upload(&self.target, first, move |sink| read_all(&inputs, options, dialect, allows_truncated, sink))
    }

    fn show(&self, summary: &Summary, took: Duration) {
        if self.target.json {
            return http::print_json(&json!(summary));
        }
        let Summary { keys, commands, expired, skipped, .. } = *summary;
        println!(
            "Imported {keys} keys, {} function libraries and {commands} commands in {:.1} s.",
            summary.libraries.len(),
            took.as_secs_f64()
        );
        if expired > 0 {
            println!("  Left out {expired} keys that had expired.");
        }
        if skipped > 0 {
            println!("  Left out {skipped} keys with unsupported values: {}", summary.skipped_keys.join(", "));
        }
        summary.ignored.iter().for_each(|(what, count)| println!("  Ignored {what}: {count}"));
        for (name, feature) in &summary.skipped_indexes {
            println!("  Left out the search index \"{name}\", which uses {feature}");
        }
    }
}

/// The files of one server, in their order.
fn files_of(path: &Path) -> io::Result<Vec<PathBuf>> {
    let is_manifest = |path: &Path| path.extension().is_some_and(|suffix| suffix == "manifest");
    let is_dir = || match objects::is_url(path) {
        true => Ok(path.to_string_lossy().ends_with('/')),
        false => fs::metadata(path).map(|facts| facts.is_dir()),
    };
    if path == "-" || !is_dir()? && !is_manifest(path) {
        return Ok(vec![path.to_owned()]);
    }
    if is_manifest(path) {
        let names =
            files_of_manifest(&io::read_to_string(objects::open(path)?.take(1 << 20))?).map_err(io::Error::other)?;
        return Ok(names.iter().map(|name| path.with_file_name(name)).collect());
    }
    let path_of = |entry: objects::Entry| path.join(entry.name + if entry.modified.is_none() { "/" } else { "" });
    let entries: Vec<PathBuf> = objects::list(path, "")?.into_iter().map(path_of).collect();
    // Like Redis, prefer the append-only files in a server's directory.
    let named = |name: &str| entries.iter().find(|entry| entry.ends_with(name));
    let found = entries
        .iter()
        .find(|entry| is_manifest(entry))
        .or(named("appendonlydir"))
        .or(named("appendonly.aof"))
        .or(named("dump.rdb"));
    files_of(found.ok_or_else(|| io::Error::other("it has neither the manifest of append-only files nor a dump.rdb"))?)
}

struct Blocking(Box<dyn Read + Send>);

impl Source for Blocking {
    async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let start = buffer.len();
        buffer.resize(start + (256 << 10), 0);
        let read = self.0.read(&mut buffer[start..]);
        buffer.truncate(start + *read.as_ref().unwrap_or(&0));
        read.map(drop)
    }
}

pub(super) struct Batches(SyncSender<Vec<u8>>);

impl Sink for Batches {
    async fn send(&mut self, commands: &[u8]) -> Result<(), Error> {
        self.0.send(commands.to_vec()).map_err(|_| Error::Fatal("the import has ended".into()))
    }
}

fn open(path: &Path) -> io::Result<Blocking> {
    let file: Box<dyn Read + Send> = if path == "-" { Box::new(io::stdin()) } else { Box::new(objects::open(path)?) };
    let mut file = BufReader::new(file);
    match file.fill_buf()? {
        [] if path.extension().is_none_or(|suffix| suffix != "aof") => Err(io::Error::other("it is empty")),
        _ => Ok(Blocking(Box::new(Unpacker::new(file)?))),
    }
}

fn read_all(
    inputs: &[Vec<PathBuf>],
    options: Options,
    dialect: Dialect,
    allows_truncated: bool,
    mut sink: Batches,
) -> Result<Summary, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|error| error.to_string())?;
    let mut summary = Summary::default();
    for (nth, files) in inputs.iter().enumerate() {
        // Since 7.0, Redis begins its append-only files with an RDB file, whose version then replaces this one.
        runtime.block_on(sink.send(&dialect.announcement())).map_err(|error| error.to_string())?;
        for path in files {
            let read =
                async { read_file(&mut Input::new(open(path)?), &mut sink, (options, nth == 0), &mut summary).await };
            match runtime.block_on(read) {
                Err(Error::Truncated(_)) if allows_truncated && files.last() == Some(path) => {
                    *summary.ignored.entry("incomplete commands at the end of a file").or_default() += 1;
                }
                Err(error @ Error::Truncated(_)) => {
                    return Err(format!(
                        "{}: {error}; --allow-truncated leaves out the end of the last file",
                        path.display()
                    ));
                }
                read => read.map_err(|error| format!("{}: {error}", path.display()))?,
            }
        }
    }
    Ok(summary)
}

struct Upload {
    /// The leader comes first.
    members: Vec<Client>,
    id: u64,
    version: u64,
    patience: Duration,
}

impl Upload {
    fn new(target: &Target) -> Result<Self, Problem> {
        let asked = target.client()?;
        let mut view: MembersView = http::view(&asked, asked.get("/v1/members")?)?;
        view.members.sort_by_key(|member| Some(member.id) != view.leader);
        let client = |admin: &str| Client::new(&asked.url_of(admin), &target.access, http::TIMEOUT / 3);
        let mut members: Vec<_> = view.members.iter().filter_map(|member| client(&member.admin).ok()).collect();
        // Through a tunnel, the members' own addresses may lead to another group.
        let is_ours = |client: &Client| client.get("/v1/status").is_ok_and(|status| status["group"] == *view.group);
        members.retain(is_ours);
        members.push(asked);
        Ok(Self { members, id: link_id(SystemEnv.random()), version: 0, patience: PATIENCE })
    }

    fn step(&mut self, step: &str, body: &[u8]) -> Result<(), Problem> {
        let (began, path) = (Instant::now(), format!("/v1/import?id={}&version={}&step={step}", self.id, self.version));
        while let Err(problem) = self.members[0].post_bytes(&path, "application/octet-stream", body) {
            if !["unreachable", "unavailable", "loading", "busy", "unknown_outcome"].contains(&&*problem.as_api().code)
            {
                return Err(problem);
            } else if began.elapsed() >= self.patience {
                let hint = if step == "commit" {
                    "the import may be complete: look at the keys"
                } else {
                    "nothing was changed: try again"
                };
                return Err(refused("unavailable", problem.to_string(), hint));
            }
            self.members.rotate_left(1);
            std::thread::sleep(Duration::from_millis(200));
        }
        self.version += 1;
        Ok(())
    }

    fn send_all(&mut self, batches: Receiver<Vec<u8>>) -> Result<(), Problem> {
        let (mut line, mut sent) = (Line::new(), 0);
        let done = loop {
            let step = match batches.recv_timeout(KEEP_ALIVE) {
                Ok(batch) => {
                    sent += batch.len() as u64;
                    units(&batch).try_for_each(|(is_partial, bytes)| {
                        self.step(if is_partial { "partial" } else { "commands" }, bytes)
                    })
                }
                Err(RecvTimeoutError::Timeout) => self.step("commands", &[]),
                Err(RecvTimeoutError::Disconnected) => break Ok(()),
            };
            if step.is_err() {
                break step;
            }
            line.show(&format!("importing: {} sent", bytes(sent)));
        };
        line.end("");
        done
    }
}
