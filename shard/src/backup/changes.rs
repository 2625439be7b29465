//! Applies the change log to a backup, for recovery to a point in time.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::entry::{encode_level_unit, encode_link_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::steps::Step;
use quorate_keyspace::{
    Dialect, Keyspace, Link, LinkPosition, LinkStep, Setting, Stamp, View, encode_entry_at, encode_setting_unit, level,
};

use super::history::Mark;
use super::names::{BackupFiles, split_history, tenant_of};
use super::segments::ArchiveStore;
use super::utc;
use super::witnesses::{Verdict, Witnesses};
use crate::catalog::MAX_SHARDS;
use crate::objects;
use crate::shard::changes::Record;
use crate::shard::flash::least_ram;

/// Changes of settings are not recorded, so these may have been higher when a key was written.
const LIMITS: [&str; 2] = ["proto-max-bulk-len", "write-memory-limit"];

/// The last change that a recovery applies.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// A log index.
    Index(u64),
    /// Group time, in milliseconds since 1970.
    Time(u64),
}

impl Until {
    fn includes(self, index: u64, time_ms: u64) -> bool {
        match self {
            Self::Index(last) => index <= last,
            Self::Time(last) => time_ms <= last,
        }
    }
}

/// The records that continue a backup, as far as their directory had them when it was opened.
pub struct Changes {
    store: ArchiveStore,
    dir: PathBuf,
    start: Mark,
    witnesses: Witnesses,
    /// The log index and the time of the backup.
    taken: (u64, u64),
    until: Until,
}

impl Changes {
    /// `view` and `index` are the state and the log index of the backup.
    ///
    /// # Errors
    /// If the directory cannot continue the backup. The text is for operators.
    pub fn open(dir: &Path, view: &View, index: u64, until: Option<Until>) -> anyhow::Result<Self> {
        let until = until.unwrap_or(Until::Time(u64::MAX));
        let Some(start) = Mark::of(view.change_position()) else {
            bail!("the change log was off when this backup was taken; nothing was changed. Use a later backup");
        };
        ensure!(
            until.includes(start.index, view.now_ms()),
            "the backup (entry {index}, {}) is later than --until; nothing was changed. Use an earlier one",
            utc(view.now_ms())
        );

        let unreadable = || format!("cannot read {}", dir.display());
        let folder = objects::accepted_spelling(dir).with_context(unreadable)?;
        let store = ArchiveStore::open(&folder).with_context(unreadable)?;
        ensure!(
            store.end().is_some(),
            "{} holds no change log; nothing was changed. If the tenant has had no write since the backup, omit --changes",
            dir.display()
        );
        ensure!(
            store.has_series(start.series),
            "{} has no changes that continue this backup; nothing was changed. Use the folder of the same tenant, or a later \
             backup, or omit --changes",
            dir.display()
        );

        let witnesses = Witnesses::gather(&folder, start).with_context(unreadable)?;
        Ok(Self { store, dir: dir.to_owned(), start, witnesses, taken: (index, view.now_ms()), until })
    }

    /// Describes the result of [`Changes::read`] for operators.
    pub fn describe_end(&self, index: u64, time_ms: u64) -> String {
        let mut last = format!("The last change is that of entry {index}, at {}.", utc(time_ms));
        if let Some(why) = self.witnesses.doubt() {
            last += &format!("\nWarning: cannot verify that these changes belong to one history: {why}");
        }
        if self.witnesses.is_abandoned() {
            return format!(
                "{last}\nWarning: the cluster has left this history, because it went back to an earlier state. Its writes since \
                 then are missing. 'quorate backup list' shows the backups of its later histories."
            );
        }

        let is_early = matches!(self.until, Until::Time(wanted) if (time_ms + 1..u64::MAX).contains(&wanted));
        if !is_early || self.store.end().is_some_and(|(_, end)| end > index) {
            return last;
        }
        format!(
            "{last}\nWarning: the changes end there, before --until. Later writes are missing if the change log was turned off or \
             replaced, or if this folder has not received them."
        )
    }

    /// Passes the records to `take`, a few megabytes at a time. Returns the log index and the time that they lead to.
    /// Only its success shows that they all belong to the backup's history.
    ///
    /// # Errors
    /// If they have a gap, end too early or mix two histories, or if `take` fails. The text is for operators.
    pub fn read(&self, mut take: impl FnMut(&[Record]) -> anyhow::Result<()>) -> anyhow::Result<(u64, u64)> {
        let dir = self.dir.display();
        let (mut index, mut time_ms) = self.taken;
        let mut chain = self.witnesses.chain();
        let stored_end = self.store.end().map_or(0, |(_, end)| end);
        let end = self.witnesses.ended_at().map_or(stored_end, |ended_at| ended_at.min(stored_end));

        while !matches!(self.until, Until::Index(wanted) if wanted <= index) {
            if chain.index() >= end {
                self.check_end(index)?;
                break;
            }
            let records = self.store.read(self.start.series, chain.index());
            let records = records.with_context(|| format!("cannot read {dir}"))?;
            ensure!(
                !records.is_empty(),
                "the changes after entry {index} ({}) are missing in {dir}; nothing was changed. Pass --until {index}, or use a \
                 later backup or the changes of another member",
                utc(time_ms)
            );

            let is_wanted = |record: &&Record| record.index <= end && self.until.includes(record.index, record.time_ms);
            let wanted = &records[..records.iter().take_while(is_wanted).count()];
            for record in wanted {
                ensure!(
                    chain.add(record),
                    "the changes in {dir} continue with another history after entry {index} ({}), because the cluster went back \
                     to an earlier state; nothing was changed. Pass --until {index}, or use a later backup with the changes that \
                     'quorate backup list' shows for it",
                    utc(time_ms)
                );
                index = record.index;
                time_ms = record.time_ms;
            }

            if !wanted.is_empty() {
                take(wanted)?;
            }
            if wanted.len() < records.len() && chain.index() < end {
                self.check_time_is_unique(index, end)?;
                break;
            }
        }

        match chain.judge(&self.store).with_context(|| format!("cannot read {dir}"))? {
            Verdict::OneHistory => Ok((index, time_ms)),
            Verdict::MixedAfter(proven) => bail!(
                "a checksum shows that the changes in {dir} continue with another history somewhere after entry {proven}, because \
                 the cluster went back to an earlier state; nothing was changed. Pass --until {proven}, or use a later backup with \
                 the changes that 'quorate backup list' shows for it"
            ),
        }
    }

    /// Fails if the time has gone back after entry `stop`, so that `--until` also names a later entry up to `end`.
    fn check_time_is_unique(&self, stop: u64, end: u64) -> anyhow::Result<()> {
        let Until::Time(_) = self.until else { return Ok(()) };

        let mut after = stop;
        let mut later_stop = None;
        // A restore could not pass a gap or damage anyway, and they must not prevent one that stops earlier.
        while let Ok(records) = self.store.read(self.start.series, after)
            && let Some(last) = records.last()
        {
            let is_wanted = |record: &&Record| record.index <= end && self.until.includes(record.index, record.time_ms);
            later_stop = records.iter().rfind(is_wanted).map(|record| record.index).or(later_stop);
            after = last.index;
        }

        let Some(later_stop) = later_stop else { return Ok(()) };
        bail!(
            "the cluster's time has gone back, so it has passed --until both after entry {stop} and after entry \
             {later_stop}; nothing was changed. Pass --until {later_stop} if the clocks were ahead in between, or \
             --until {stop} if they were behind"
        )
    }

    /// Fails unless the restore may end with the last record, that of entry `index`.
    fn check_end(&self, index: u64) -> anyhow::Result<()> {
        let dir = self.dir.display();
        ensure!(
            !self.store.ends_at_damage()?,
            "the changes in {dir} are damaged after entry {index}; nothing was changed. Pass --until {index}, or use those of \
             another member"
        );
        ensure!(
            matches!(self.until, Until::Time(_)),
            "the changes in {dir} end with entry {index}; nothing was changed. Pass --until {index}, or use those of another member"
        );
        Ok(())
    }
}

/// The tenant whose archive this is. `None` for any other folder, such as the change log of a member.
pub fn tenant_of_archive(dir: &Path) -> Option<&str> {
    tenant_of(BackupFiles::around(dir)?.1)
}

/// The archives of one history in one place, each with its tenant.
#[derive(Default)]
pub struct ArchiveList(Vec<(String, PathBuf)>);

impl ArchiveList {
    /// Lists an archive and those beside it. The list is empty if `archive` is the folder of a member.
    ///
    /// # Errors
    /// If the folder around it cannot be read.
    pub fn around(archive: &Path) -> anyhow::Result<Self> {
        let Some((files, name)) = BackupFiles::around(archive) else { return Ok(Self::default()) };
        let (history, _) = split_history(name);

        let entries = objects::list(&files.dir, &files.prefix)?;
        let names = entries.iter().filter_map(|entry| entry.name.strip_prefix(&files.prefix));
        let of_history = names.filter(|name| split_history(name).0 == history);
        Ok(Self(of_history.filter_map(|name| Some((tenant_of(name)?.to_owned(), files.named(name)))).collect()))
    }

    /// The archive that continues a tenant's state, if there is one.
    ///
    /// # Errors
    /// If an archive of that tenant cannot be read.
    pub fn continuing(&self, tenant: &str, view: &View) -> anyhow::Result<Option<&Path>> {
        let Some(start) = Mark::of(view.change_position()) else { return Ok(None) };
        for (_, dir) in self.0.iter().filter(|(owner, _)| owner == tenant) {
            if ArchiveStore::open(dir)?.has_series(start.series) {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }
}

/// Applies changes to the state for which they were opened, and returns the new state and log index. `observe` gets
/// the records that were applied, a few megabytes at a time.
///
/// # Errors
/// If the records do not continue the backup without a gap. The text is for operators.
pub fn replay(view: View, changes: &Changes, mut observe: impl FnMut(&[Record])) -> anyhow::Result<(View, u64)> {
    let mut keyspace = Keyspace::from_view(&without_link(view)?.without_waiting_events());
    // The cluster may have been upgraded after the backup, so its changes may need the commands and limits of a later
    // level.
    apply_unit(&mut keyspace, 0, encode_level_unit(level::LEVEL))?;

    let mut link =
        Link { id: 1, follows: true, has_loaded: true, positions: vec![LinkPosition::default()], ..Link::default() };
    link.set_dialects([Dialect::Quorate]);
    apply(&mut keyspace, 0, &LinkStep::Set(link))?;
    let former = LIMITS.map(|name| (name, keyspace.get_setting(name).unwrap_or(0)));
    LIMITS.iter().try_for_each(|name| apply_unit(&mut keyspace, 0, encode_setting_unit(name, i64::MAX)))?;
    let (index, _) = changes.read(|records| {
        for record in records {
            let step = LinkStep::Commands { shard: 0, is_partial: false, bytes: &record.commands };
            apply(&mut keyspace, record.time_ms, &step)
                .with_context(|| format!("cannot apply entry {}", record.index))?;
        }
        observe(records);
        Ok(())
    })?;
    former.iter().try_for_each(|(name, value)| apply_unit(&mut keyspace, 0, encode_setting_unit(name, *value)))?;
    apply(&mut keyspace, 0, &LinkStep::End)?;
    Ok((keyspace.view(), index))
}

/// Prepares a restored state for the import of its keys: it gets the feature level and at least the limits of
/// `default`, and no change log. Also returns the former values of the changed settings.
///
/// # Errors
/// Never for a state that was loaded.
pub fn for_import(view: &View, default: &View) -> anyhow::Result<(View, Vec<(String, i64)>)> {
    let (mut keyspace, mut former) = (Keyspace::from_view(view), Vec::new());
    if keyspace.level() < default.level() {
        apply_unit(&mut keyspace, 0, encode_level_unit(default.level()))?;
    }
    let limits = LIMITS.map(|name| (name, default.get_setting(name).max(view.get_setting(name)).unwrap_or(0)));
    for (name, value) in limits.into_iter().chain([("change-log", 0)]) {
        if let Some(before) = view.get_setting(name).filter(|before| *before != value) {
            former.push((name.to_owned(), before));
            apply_unit(&mut keyspace, 0, encode_setting_unit(name, value))?;
        }
    }
    Ok((keyspace.view(), former))
}

/// Checks a `flash-ram` for a state, and for further keys whose index has this size.
///
/// # Errors
/// If the value cannot work. The text is for operators.
pub fn check_ram(view: &View, ram: u64, shards: usize, index_bytes: u64) -> anyhow::Result<()> {
    let usage = view.flash_usage();
    let least = least_ram(view, shards.min(MAX_SHARDS) as u64, usage.index + usage.fixed + index_bytes);
    ensure!(
        !(1..least).contains(&ram),
        "the backup needs more RAM: the smallest value that works is --ram {}mb",
        least >> 20
    );
    Ok(())
}

/// Takes a step of the keyspace's link, or creates the one with id 1.
fn apply(keyspace: &mut Keyspace, time_ms: u64, step: &LinkStep<'_>) -> anyhow::Result<()> {
    let (id, version) = keyspace.link().map_or((1, 0), |link| (link.id, link.version));
    apply_unit(keyspace, time_ms, encode_link_unit(id, version, step))
}

pub(super) fn apply_unit(keyspace: &mut Keyspace, time_ms: u64, unit: Bytes) -> anyhow::Result<()> {
    let mut entry = BytesMut::new();
    encode_entry_at(keyspace.level(), Stamp { era: keyspace.time().era, time_ms, seed: 1 }, &[unit], &mut entry);
    let reply = keyspace.apply(&entry, true)?.concat();
    CmdError::of_reply(&reply).map_or(Ok(()), |error| Err(error.into()))
}

/// Applies a step to a state outside any group.
///
/// # Errors
/// If the state refuses it.
pub fn take_step(keyspace: &mut Keyspace, step: &Step<'_>) -> anyhow::Result<()> {
    apply_unit(keyspace, 0, step.encode())
}

/// The state of a backup with other colocation rules.
///
/// # Errors
/// If the rules are invalid.
pub fn with_rules(view: View, rules: &[String]) -> anyhow::Result<View> {
    check_rules(rules).map_err(anyhow::Error::msg)?;
    let mut keyspace = Keyspace::from_view(&without_link(view)?);
    if keyspace.level() < level::COLOCATION {
        apply_unit(&mut keyspace, 0, encode_level_unit(level::COLOCATION))?;
    }
    take_step(&mut keyspace, &Step::Colocate(rules.to_vec())).map(|()| keyspace.view())
}

/// The state of a backup with another `flash-ram`.
///
/// # Errors
/// If the value cannot work. The text is for operators.
pub fn with_flash_ram(view: View, ram: u64) -> anyhow::Result<View> {
    let value = i64::try_from(ram).context("ram is too large")?;
    if view.settings().get(Setting::FlashRam) == value {
        return Ok(view);
    }
    let mut keyspace = Keyspace::from_view(&view);
    check_ram(&keyspace, ram, 1, 0)?;
    if keyspace.level() < level::FLASH {
        apply_unit(&mut keyspace, 0, encode_level_unit(level::FLASH))?;
    }
    apply_unit(&mut keyspace, 0, encode_setting_unit("flash-ram", value)).map(|()| keyspace.view())
}

/// The state of a backup without its link, which would replace the restored data with that of its source. It also loses
/// its sites, because the revisions of a site must never go back.
///
/// # Errors
/// Never for a state that was loaded.
pub fn without_link(view: View) -> anyhow::Result<View> {
    let view = view.without_sites();
    if view.link().is_none() {
        return Ok(view);
    }
    let mut keyspace = Keyspace::from_view(&view);
    apply(&mut keyspace, 0, &LinkStep::End).map(|()| keyspace.view())
}
