//! `quorate restore` and `quorate recover`: work on the directory of a stopped member.

use quorate_shard::backup::changes::Until;
use quorate_shard::backup::{flash_dir_for, load_first};
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::objects;
use quorate_shard::packing::{Compression, Packing};
use std::fmt::Write;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use serde_json::json;

use super::archives::Archives;
use super::http;
use super::key_file::KeyFile;
use crate::node::offline::{self, Consent, CreatedGroup, Dropped, Findings, Recovery};

/// Create a new cluster from a backup
///
/// The new cluster has one member, its own UUID and all data of the backup. Start the member with 'quorate serve --dir
/// DIR', then add others with --join.
#[derive(Debug, Args)]
pub(super) struct Restore {
    /// Backup to restore: a file, or s3://BUCKET/KEY
    file: PathBuf,
    /// Data directory of the new member; must be empty or missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Also apply the later changes: any archive beside automatic backups, for all tenants; or the folder 'changes'
    /// of a member, for 'default' alone
    #[arg(long, value_name = "DIR")]
    changes: Option<PathBuf>,
    /// Apply changes up to this time (2026-01-31T12:00:00Z) or log index, inclusive
    #[arg(long, value_name = "TIME|INDEX", requires = "changes", value_parser = until)]
    until: Option<Until>,
    #[command(flatten)]
    key_file: KeyFile,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn until(text: &str) -> Result<Until, &'static str> {
    let time = || chrono::DateTime::parse_from_rfc3339(&text.trim().replace(" UTC", "Z")).ok();
    let time = || u64::try_from(time()?.timestamp_millis()).ok().map(Until::Time);
    text.parse()
        .ok()
        .map(Until::Index)
        .or_else(time)
        .ok_or("expected a log index, or a time with its zone, such as 2026-01-31T12:00:00Z")
}

impl Restore {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.key_file.select();
        let mut start = [0; 5];
        if objects::open(&self.file).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && matches!(&start, b"REDIS" | b"VALKE")
        {
            bail!(
                "{0} is an RDB file; nothing was changed. Start a cluster, and run 'quorate import {0}'",
                self.file.display()
            );
        }
        let mut archives = Archives::new(self.changes.as_deref(), self.until)?;
        let (shards, facts) = load_first(flash_dir_for(&self.file, &self.dir), &self.file)?;
        let default = archives.continue_tenant(DEFAULT_TENANT, &shards)?;
        drop(shards);
        let (made, facts) = offline::restore(&self.file, default, facts, &self.dir, |name, shards| {
            archives.continue_tenant(name, shards)
        })?;

        let lacking = archives.lacking();
        if self.json {
            http::print_json(&json!({ "made": made, "backup": facts, "without_changes": lacking }));
            return Ok(());
        }
        println!("Created a new cluster in {} with {} keys.\n", self.dir.display(), facts.keys);
        for (name, keys) in &facts.tenants {
            println!("  tenant  {}: {keys} keys", name.escape_debug());
        }
        print!("{}", next_steps(&made, &self.dir));
        Ok(())
    }
}

/// Rebuild a single-member cluster from surviving members after permanent loss of the majority
///
/// Without --accept-data-loss the command changes nothing: it reports what the directories hold and which writes may be
/// lost.
#[derive(Debug, Args)]
pub(super) struct Recover {
    /// Data directory of a stopped member; repeat it for each survivor. The first one gets the new cluster
    #[arg(long, value_name = "DIR", required = true)]
    dir: Vec<PathBuf>,
    /// Leave out this tenant, for example because one of its shards is lost; repeatable
    #[arg(long, value_name = "TENANT")]
    without: Vec<String>,
    /// Write a backup instead, and change no directory; for data that exceeds one member
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// Compress that backup with gzip
    #[arg(long, requires = "backup")]
    compress: bool,
    #[command(flatten)]
    key_file: KeyFile,
    /// Rebuild the cluster, although acknowledged writes may be lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Keep all entries of these tenants, even if a cross-shard write is then in some shards only; without names, of
    /// those that cannot be recovered otherwise
    #[arg(long, value_name = "TENANT", num_args = 0..)]
    allow_partial: Option<Vec<String>>,
    /// Use data of these tenants that is marked as damaged, if no intact data is as new; without names, only for
    /// shards without intact data
    #[arg(long, value_name = "TENANT", num_args = 0..)]
    allow_damaged: Option<Vec<String>>,
    /// Take a shard whose replicas differ from this member's directory, as in default=2; repeatable
    #[arg(long, value_name = "SHARD=ID", value_parser = parse_trust)]
    trust: Vec<(String, u64)>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_trust(text: &str) -> Result<(String, u64), &'static str> {
    let choice = text.split_once('=').and_then(|(shard, id)| Some((shard.to_owned(), id.parse().ok()?)));
    choice.ok_or("expected the name of a shard and the id of a member, as in default=2")
}

impl Recover {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let (first, dir) = (&self.dir[0], self.dir[0].display());
        if let Some(kept) = offline::resume(first)? {
            ensure!(
                self.backup.is_none(),
                "completed the interrupted recovery of {dir}, and wrote no backup; repeat the command with only that directory"
            );
            if self.json {
                http::print_json(&json!({ "resumed": true, "kept": kept }));
            } else {
                println!(
                    "Completed the interrupted recovery of {dir}. The previous data is kept in {}.",
                    kept.display()
                );
            }
            return Ok(());
        }
        if let Some(file) = self.backup.as_ref().filter(|file| file.exists()) {
            bail!("{} exists; nothing was changed. Choose another name", file.display());
        }

        let consent = Consent {
            partial: self.allow_partial.as_deref(),
            damaged: self.allow_damaged.as_deref(),
            without: &self.without,
            trusted: &self.trust,
        };
        let recovery = Recovery::plan(&self.dir, &consent)?;
        let found = recovery.findings();
        let (mut answer, mut text) = (json!({ "found": found }), words(&found));
        if let Some(file) = &self.backup {
            self.key_file.select();
            let packing = Packing::new(if self.compress { Compression::Gzip } else { Compression::None })?;
            answer["backup"] = json!(recovery.into_backup(file, &packing)?);
            text += &format!("\nWrote and verified the backup {}. The directories are unchanged.\n", file.display());
        } else if self.accept_data_loss {
            let made = recovery.into_cluster()?;
            answer["made"] = json!(made);
            text += &format!("\nCreated a new single-member cluster in {dir}.\n\n{}", next_steps(&made, first));
        }

        if self.json {
            http::print_json(&answer);
        } else {
            print!("{text}");
        }
        ensure!(
            self.accept_data_loss || self.backup.is_some(),
            "nothing was changed. If the majority is permanently lost and no other surviving directory is more up \
             to date, run the command again with --accept-data-loss"
        );
        Ok(())
    }
}

/// Describes the data in the directories, and what they cannot show.
fn words(Findings { report, sources, warnings }: &Findings) -> String {
    let dir = &sources[DEFAULT_TENANT];
    let (last, term) = (report.last_index, report.last_term);
    let mut out = format!("{} belongs to member {} of cluster {}.\n\n", dir.display(), report.member, report.group);
    match &report.lost_log {
        None => drop(writeln!(out, "  log         up to entry {last}, term {term}")),
        Some(words) => drop(writeln!(out, "  log         DAMAGED, ignored: {words}")),
    }
    let committed = report.committed.map_or("unknown".to_owned(), |index| format!("at least up to entry {index}"));
    let checkpoint = report.checkpoint.map_or("none".to_owned(), |index| format!("up to entry {index}"));
    let _ = writeln!(out, "  committed   {committed}\n  checkpoint  {checkpoint}");
    let _ = writeln!(out, "  data        {} keys", report.keys);
    for (name, data) in &report.tenants {
        let data = data.map_or("LOST: it is left out, or no directory has its data".to_owned(), |data| {
            let warning = if data.is_current { "" } else { "; OUTDATED or INCOMPLETE: this replica was moving" };
            format!("{} keys, up to entry {}, term {}{warning}", data.keys, data.last_index, data.last_term)
        });
        let source =
            sources.get(name).filter(|source| *source != dir).map(|source| format!("; from {}", source.display()));
        let _ = writeln!(out, "  tenant      {name}: {data}{}", source.unwrap_or_default());
    }
    for why in warnings {
        let _ = writeln!(out, "  WARNING     {why}");
    }
    if let Some(words) = &report.damaged {
        let _ = writeln!(out, "  DAMAGED     {words}");
    }
    for (id, peer, votes) in &report.members {
        let _ = writeln!(out, "  member {id}    {peer}{}", if *votes { "" } else { " (learner)" });
    }
    if report.lost_log.is_some() {
        let _ = writeln!(
            out,
            "\nWhat would be lost: every write after entry {last}, because it is only in the log. The log is kept;\n\
             to see which part of it is intact, run quorate log verify --dir {}.",
            dir.display()
        );
    }
    if !report.dropped.is_empty() {
        out.push_str(
            "\nSome shards lack their part of a cross-shard write. To keep such writes whole, the recovery drops these\n\
             entries, with all writes in them. --allow-partial TENANT keeps them.\n",
        );
    }
    for (name, Dropped { first_index, last_index, span_ms }) in &report.dropped {
        let seconds = *span_ms as f64 / 1e3;
        let _ = writeln!(out, "  DROPPED     {name}: entries {first_index} to {last_index}, the last {seconds:.1} s");
    }
    for name in &report.partial {
        let _ = writeln!(
            out,
            "\nIn {name}, a cross-shard write, or a change of users or settings, may be in some shards only."
        );
    }
    out.push_str("\nWhat the data cannot show:\n");
    let _ = writeln!(out, "  - Whether the cluster acknowledged writes after entry {last}. Such writes are lost.");
    let committed = report.committed.unwrap_or(0);
    if committed < last {
        let _ = writeln!(
            out,
            "  - Whether the last {} entries ({} to {last}) were committed. {} count as committed.",
            last - committed,
            committed + 1,
            if report.dropped.is_empty() { "They are kept, and" } else { "Those that are kept" }
        );
    }
    out.push_str(
        "  - Whether another surviving directory is more up to date. Pass each one with --dir: the recovery takes the\n    \
         newest intact replica of each tenant and shard.\n",
    );
    out.push_str(
        "  - Whether a majority of the old cluster is still running. If it is, do not recover: both clusters would\n    \
         accept writes, and their data would diverge.\n",
    );
    out
}

fn next_steps(made: &CreatedGroup, dir: &Path) -> String {
    let dir = dir.display();
    let mut out = format!("  cluster {}, member {}, up to entry {}\n", made.group, made.member, made.index);
    if let Some(kept) = &made.kept {
        let _ = writeln!(
            out,
            "  old     the previous data is kept in {}; delete it when you no longer need it",
            kept.display()
        );
    }
    let _ = writeln!(out, "  start   quorate serve --dir {dir}, with the settings of this member");
    out.push_str("  access  pass admin-token and secret again, and requirepass for data from before 0.8.0\n");
    let _ = writeln!(
        out,
        "  others  quorate serve --dir EMPTY-DIR --join http://HOST:ADMIN-PORT, also for members of the old cluster"
    );
    out
}
