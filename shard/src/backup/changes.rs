//! Applies the change log to a backup, for recovery to a point in time.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use quorate_keyspace::entry::{encode_level_unit, encode_link_unit};
use quorate_keyspace::{
    Keyspace, Link, LinkPosition, LinkStep, Setting, Stamp, View, encode_entry_at, encode_setting_unit, level,
};
use quorate_storage::disk::OsDisk;

use super::utc;
use crate::shard::changes::{Cursor, Store};
use crate::shard::flash::least_ram;

/// The last change that a recovery applies.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// A log index.
    Index(u64),
    /// Group time, in milliseconds since 1970.
    Time(u64),
}

/// Applies the records in `dir` to the state of a backup with its log index, and returns the new ones. `show` gets the index and
/// the time of some records.
///
/// # Errors
/// If the records do not continue the backup without a gap. The text is for operators.
pub fn replay(
    (view, mut index): (View, u64),
    dir: &Path,
    until: Option<Until>,
    mut show: impl FnMut(u64, u64),
) -> anyhow::Result<(View, u64)> {
    let is_wanted = |index: u64, time_ms: u64| match until {
        Some(Until::Index(last)) => index <= last,
        Some(Until::Time(last)) => time_ms <= last,
        None => true,
    };
    let start = view.change_position();
    if start.id == 0 {
        bail!("the change log was off when this backup was taken; nothing was changed. Use a later backup");
    } else if !is_wanted(start.index, view.now_ms()) {
        bail!(
            "the backup (entry {index}, {}) is later than --until; nothing was changed. Use an earlier one",
            utc(view.now_ms())
        );
    }
    let store =
        Store::open(Arc::new(OsDisk), dir.to_owned()).with_context(|| format!("cannot read {}", dir.display()))?;
    let (_, end) =
        store.end().with_context(|| format!("{} holds no change log; nothing was changed", dir.display()))?;
    let mut keyspace = Keyspace::from_view(&without_link(view)?);
    let link =
        Link { id: 1, follows: true, has_loaded: true, positions: vec![LinkPosition::default()], ..Link::default() };
    apply(&mut keyspace, 0, &LinkStep::Set(link))?;
    // Changes of settings are not recorded, and the group may have raised its limits.
    let limits = [("proto-max-bulk-len", i64::MAX), ("write-memory-limit", i64::MAX)];
    let former = limits.map(|(name, _)| (name, keyspace.get_setting(name).unwrap_or(0)));
    limits.iter().try_for_each(|(name, value)| apply_unit(&mut keyspace, 0, encode_setting_unit(name, *value)))?;
    let mut last = start.index;
    'all: while last < end && !matches!(until, Some(Until::Index(wanted)) if wanted <= index) {
        let records = store.read(start.id, Cursor::Index(last))?;
        if records.is_empty() {
            bail!(
                "the changes after entry {index} ({}) are missing in {}; nothing was changed. Pass --until {index}, or use a later \
                 backup or the changes of another member",
                utc(keyspace.now_ms()),
                dir.display()
            );
        }
        for record in &records {
            if !is_wanted(record.index, record.time_ms) {
                break 'all;
            }
            let step = LinkStep::Commands { shard: 0, is_partial: false, bytes: &record.commands };
            apply(&mut keyspace, record.time_ms, &step)
                .with_context(|| format!("cannot apply entry {}", record.index))?;
            (last, index) = (record.index, record.index);
        }
        show(index, keyspace.now_ms());
    }
    if let Some(Until::Index(wanted)) = until.filter(|_| last >= end)
        && wanted > index
    {
        bail!(
            "the changes in {} end with entry {index}; nothing was changed. Pass --until {index}, or use those of another member",
            dir.display()
        );
    }
    former.iter().try_for_each(|(name, value)| apply_unit(&mut keyspace, 0, encode_setting_unit(name, *value)))?;
    apply(&mut keyspace, 0, &LinkStep::End)?;
    Ok((keyspace.view(), index))
}

/// Takes a step of the keyspace's link, or creates the one with id 1.
fn apply(keyspace: &mut Keyspace, time_ms: u64, step: &LinkStep<'_>) -> anyhow::Result<()> {
    let (id, version) = keyspace.link().map_or((1, 0), |link| (link.id, link.version));
    apply_unit(keyspace, time_ms, encode_link_unit(id, version, step))
}

fn apply_unit(keyspace: &mut Keyspace, time_ms: u64, unit: Bytes) -> anyhow::Result<()> {
    let mut entry = BytesMut::new();
    encode_entry_at(keyspace.level(), Stamp { time_ms, seed: 1 }, &[unit], &mut entry);
    let reply = keyspace.apply(&entry, true)?.concat();
    if let Some(error) = reply.strip_prefix(b"-") {
        bail!("{}", String::from_utf8_lossy(error.trim_ascii_end()));
    }
    Ok(())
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
    let usage = keyspace.flash_usage();
    let least = least_ram(&keyspace, 1, usage.index + usage.fixed);
    ensure!(
        !(1..least).contains(&ram),
        "the backup needs more RAM: the smallest value that works is --ram {}mb",
        least >> 20
    );
    if keyspace.level() < level::FLASH {
        apply_unit(&mut keyspace, 0, encode_level_unit(level::FLASH))?;
    }
    apply_unit(&mut keyspace, 0, encode_setting_unit("flash-ram", value)).map(|()| keyspace.view())
}

/// The state of a backup without its link, which would replace the restored data with that of its source. It also loses its sites,
/// because the revisions of a site must never go back.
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
