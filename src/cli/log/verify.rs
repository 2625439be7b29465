//! `quorate log verify`: whether a stopped member's directory is intact, and what is lost if it is not.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;
use clap::Args;
use quorate_keyspace::Corrupt;
use quorate_keyspace::snapshot::Restore;
use quorate_raft::inspect::{self as raft, CheckpointFacts};
use quorate_shard::shard::flash::verifying_restore;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointError, CheckpointStore};
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{Inspection, LostEntries};
use serde_json::json;
use uuid::Uuid;

use super::{From, dir_of, dump, live_groups, lost, open, purged, read_log};
use crate::cli::table::bytes;
use crate::node::{META_GROUP, offline};

/// Where the `raft` crate keeps its checkpoints.
const CHECKPOINT_DIR: &str = "checkpoint";

#[derive(Debug, Args)]
pub(super) struct Verify {
    #[command(flatten)]
    source: From,
}

/// A checkpoint that has been read through.
struct Checkpoint {
    epoch: u64,
    chunks: u64,
    bytes: u64,
    facts: CheckpointFacts,
    /// Whether a start could load its state.
    state: Result<(), Corrupt>,
}

/// All findings.
#[derive(Default)]
struct Report {
    lines: Vec<String>,
    /// The damage that forbids a start.
    damage: Vec<String>,
    /// The damage to states, which a member mends with the data of another replica.
    repairable: Vec<String>,
    cost: Vec<String>,
}

impl Verify {
    /// Returns false if something is damaged.
    pub(super) fn run(&self) -> anyhow::Result<bool> {
        let dir = open(&self.source.dir)?;
        let mut report = Report::default();
        // Problems with the identity are reported below.
        let identity = dir.identity().ok().flatten();
        report.lines.push(match &identity {
            Some(identity) => format!("Data directory of member {}", identity.member_id),
            None => "Data directory of an unknown member".to_owned(),
        });
        report.damage.extend(offline::problems(&dir)?);
        report.repairable.extend(offline::unfinished_repairs(dir.path()));
        let log = read_log(&dir)?;
        report.take_log(&log);
        let has_files = offline::tenant_replicas(dir.path())?
            .into_iter()
            .map(|id| id.key())
            .filter(|id| !log.groups.contains_key(id));
        for group in live_groups(&log).chain(has_files).chain([META_GROUP]).collect::<BTreeSet<_>>() {
            if let Some(position) = quorate_raft::witness_position(dir.disk(), &dir_of(&dir, group), group) {
                report.take_witness(&dir, &log, group, position.index);
                continue;
            }
            let store = dir_of(&dir, group).join(CHECKPOINT_DIR);
            let checkpoint = report.take_checkpoint(group, &store, read_checkpoint(group, &store))?;
            report.same_group(identity.as_ref().map(|identity| identity.group_uuid), checkpoint.as_ref());
            report.compare(&dir, &log, group, checkpoint.as_ref());
        }
        report.advise();
        self.tell(&report);
        Ok(report.all_damage().is_empty())
    }

    fn tell(&self, report: &Report) {
        let damage = report.all_damage();
        let sound = damage.is_empty();
        if self.source.json {
            let all = json!({ "sound": sound, "found": report.lines, "damage": damage, "cost": report.cost });
            println!("{}", serde_json::to_string_pretty(&all).unwrap_or_default());
            return;
        }
        report.lines.iter().for_each(|line| println!("{line}"));
        if sound {
            println!("Intact: the member can start with all of its data.");
            return;
        }
        println!("DAMAGED:");
        damage.iter().for_each(|line| println!("  {line}"));
        println!("Consequences:");
        report.cost.iter().for_each(|line| println!("  {line}"));
    }
}

impl Report {
    fn all_damage(&self) -> Vec<&String> {
        self.damage.iter().chain(&self.repairable).collect()
    }

    fn take_log(&mut self, log: &Inspection) {
        self.lines.push(format!("Log: {} segments, {} batches, {}", log.segments, log.batches, bytes(log.bytes)));
        for id in live_groups(log) {
            let group = &log.groups[&id];
            let entries = group.entries.map_or("no entries".to_owned(), |(first, last)| format!("{first} to {last}"));
            let purged = group.purged.as_ref().map_or(String::new(), |(upto, _)| format!(", purged up to {upto}"));
            self.lines.push(format!("  group {id}: entries {entries}{purged}"));
            if let Err(problem) = group.vote.clone().map(raft::vote).transpose() {
                self.damage.push(format!("the vote of group {id}: {problem}"));
            }
            for index in log.entries(id) {
                if let Err(problem) = dump::check(log, id, index) {
                    self.damage.push(format!("entry {index} of group {id}: {problem}"));
                }
            }
        }
        if let Some((path, offset)) = &log.torn {
            self.lines.push(format!(
                "  incomplete write at the end of {}, offset {offset}: the next start truncates it. With appendfsync \
                 always, the member never acknowledged it, so no data is lost",
                path.display()
            ));
        }
        self.damage.extend(log.damage.iter().map(ToString::to_string));
        if !log.damage.is_empty() {
            self.cost.extend(log.lost.iter().map(|(group, lost)| cost(*group, lost)));
            if log.lost.is_empty() {
                self.cost.push("the damaged part held entries or a vote; which ones is unknown".to_owned());
            }
        }
    }

    fn take_checkpoint(
        &mut self,
        group: u64,
        store: &Path,
        found: Result<Option<Checkpoint>, CheckpointError>,
    ) -> anyhow::Result<Option<Checkpoint>> {
        let title = if group == META_GROUP { "Checkpoint".to_owned() } else { format!("Checkpoint of group {group}") };
        match found {
            Ok(None) => self.lines.push(format!("{title}: none yet")),
            Ok(Some(Checkpoint { state: Err(problem), .. })) if problem.is_of_other_version() => {
                return Err(problem).context(store.display().to_string());
            }
            Ok(Some(Checkpoint { state: Err(problem), .. })) => self.lost_checkpoint(store, &problem),
            Ok(Some(checkpoint)) => {
                self.lines.push(format!(
                    "{title}: epoch {}, up to entry {}, {} chunks, {}, digest correct",
                    checkpoint.epoch,
                    checkpoint.facts.last.map_or(0, |last| last.index),
                    checkpoint.chunks,
                    bytes(checkpoint.bytes)
                ));
                return Ok(Some(checkpoint));
            }
            // Another version, or a disk error: neither is damage, and a rebuild would be wrong.
            Err(error) if !error.is_damage() => return Err(error).context(store.display().to_string()),
            Err(error) => self.lost_checkpoint(store, &error),
        }
        Ok(None)
    }

    fn lost_checkpoint(&mut self, store: &Path, problem: &dyn std::error::Error) {
        self.repairable.push(format!("{}: {problem}", store.display()));
        self.cost.push("the checkpoint is unusable: this member has lost the data that is not in the log".to_owned());
    }

    /// Checks that the checkpoint belongs to the group of the directory.
    fn same_group(&mut self, group: Option<[u8; 16]>, checkpoint: Option<&Checkpoint>) {
        let (Some(mine), Some(checkpoint)) = (group.map(Uuid::from_bytes), checkpoint) else { return };
        self.damage.extend(raft::of_another_group(checkpoint.facts.cluster, mine));
    }

    /// Checks that the log continues the checkpoint without a gap.
    fn compare(&mut self, dir: &DataDir, log: &Inspection, group: u64, checkpoint: Option<&Checkpoint>) {
        let held = checkpoint.and_then(|checkpoint| checkpoint.facts.last).map(|last| last.index);
        let prefix = if group == META_GROUP { String::new() } else { format!("group {group}: ") };
        let in_group = |words: String| format!("{prefix}{words}");

        self.repairable.extend(raft::gap(purged(log, group), held).map(in_group));
        self.damage.extend(lost(dir, log, group, held).map(in_group));
    }

    /// Checks that the log of a witness continues its position. No other replica can repair that.
    fn take_witness(&mut self, dir: &DataDir, log: &Inspection, group: u64, position: Option<u64>) {
        self.lines.push(format!("Group {group}: a witness, which has no checkpoint"));
        if raft::gap(purged(log, group), position).is_some() {
            self.damage.push(format!("the file group-{group}.position is damaged or lost"));
        }
        self.damage.extend(lost(dir, log, group, position).map(|words| format!("group {group}: {words}")));
    }

    fn advise(&mut self) {
        if !self.damage.is_empty() {
            self.cost.push(
                "this member must not run under its id again, because it may have lost a vote or acknowledged entries. \
                 If a majority of the other members is intact, the cluster still has all data: start this member with \
                 --rebuild and --join to replace it"
                    .to_owned(),
            );
        } else if !self.repairable.is_empty() {
            self.cost.push(
                "the log is intact, so start this member as usual: it copies the data from an intact replica. If that \
                 is impossible, it stops and says what to do"
                    .to_owned(),
            );
        }
    }
}

fn cost(group: u64, lost: &LostEntries) -> String {
    let range = match lost.to {
        Some(to) => format!("entries {} to {to}", lost.from),
        None => format!("entries from {} on", lost.from),
    };
    match lost.acknowledged.filter(|to| *to >= lost.from) {
        Some(to) => {
            format!("group {group}: {range} are lost on this member, which had acknowledged them up to entry {to}")
        }
        None => {
            format!("group {group}: {range} are lost on this member, which may not have acknowledged them")
        }
    }
}

fn read_checkpoint(group: u64, path: &Path) -> Result<Option<Checkpoint>, CheckpointError> {
    if !path.join("db").exists() {
        return Ok(None);
    }
    let store = CheckpointStore::open(path, CheckpointConfig::default())?;
    let Some(loaded) = store.load(group)? else { return Ok(None) };
    let corrupt = |what| CheckpointError::Corrupt { group, what };
    let facts = raft::checkpoint(loaded.manifest.clone()).map_err(corrupt)?;
    let (epoch, chunks, bytes) = (loaded.epoch, loaded.chunk_count, loaded.bytes);
    let restore = verifying_restore(path.parent().unwrap_or(path), &facts.state);
    let mut restore = restore.map_err(|error| CheckpointError::Store(error.to_string()))?;
    for chunk in loaded.chunks {
        let (id, bytes) = chunk?;
        // Read all rows in any case, because their digest is verified at the end.
        if let Ok(loading) = &mut restore
            && let Err(problem) = loading.add(id, &bytes)
        {
            restore = Err(problem);
        }
    }
    let state = restore.and_then(Restore::finish).map(drop);
    Ok(Some(Checkpoint { epoch, chunks, bytes, facts, state }))
}
